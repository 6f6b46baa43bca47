"""Provides records as the public routes give them: one in the shape of the CERN Open Data portal,
and random ones."""

from __future__ import annotations

from typing import Any

from hypothesis import strategies as st

DOCUMENT = {
    "title": "Events with two muons, 2012",
    "title_additional": "/DoubleMu/Run2012B-v1/NANOAOD",
    "collaboration": {"name": "CMS Collaboration", "recid": "451"},
    "abstract": {
        "description": "<p>Proton collisions at $\\sqrt{s}$ = 8 TeV with two muons, for measurements of"
        " $Z \\to \\mu^{+} \\mu^{-}$.</p><p>Each event has:</p><ul><li>two muons with |η| < 2.4</li>"
        '<li>a run in the <a href="https://docs.example.org/runs">list of validated runs</a></li></ul>',
        "links": [{"recid": "1002"}],
    },
    "collision_information": {"energy": "8TeV", "type": "pp"},
    "date_created": ["2012"],
    "date_published": "2017",
    "experiment": ["CMS"],
    "keywords": ["muon", "education"],
    "license": {"attribution": "CC0-1.0"},
    "publisher": "Example Open Data",
    "type": {"primary": "Dataset", "secondary": ["Derived"]},
}
DOI = "10.5072/CMS.MU.2012"

_PIECES = (
    *("<p>", "</p>", "<li>", "<pre>", "<br/>", '<a href="https://example.org/">', "</a>", "<script>", "</script>"),
    *("<![", "<!--", "-->", "<?", "&#0;", "&#xd800;", "&#27;", "&", "<", "\0", "\ud800", "\x1b[2J", "\n\n", " "),
    *("{", "}", "\\", "%", "$", "^", "_", "\\input{x}", "\\pi", " and ", ",", "@", '"', "--", "é", "a", "2012"),
)
TEXTS = st.lists(st.sampled_from(_PIECES) | st.text(max_size=3), max_size=12).map("".join)
_INNER = st.sampled_from(["name", "description", "primary", "attribution", "url", "orcid", "affiliation", "links"])
JSON = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats() | TEXTS,
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(_INNER, inner, max_size=3),
    max_leaves=5,
)
_KEYS = st.sampled_from([*DOCUMENT, "authors", "year", "version", "methodology", "usage"])
DOCUMENTS = st.dictionaries(_KEYS, TEXTS | JSON, max_size=8) | JSON


def record(document: Any = DOCUMENT, **others: Any) -> dict[str, Any]:
    """Returns a PUBLIC record with this document."""
    return {
        **{"scope": "cms.open", "name": "muons", "did_type": "DATASET", "state": "PUBLIC", "home": "cms"},
        **{"title": None, "doi": DOI, "record_id": 7, "length": 2, "bytes": 20, "document": document, "metadata": {}},
        **{"copies": [], "holders": [], "incomplete": None, "within": [], "suspended": [], "related": [], **others},
    }
