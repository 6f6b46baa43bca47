"""Tests what is read of a document's files and relations, in the shapes that real records have."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from nsync.records.file_lists import shortfall
from nsync.records.relations import relations_in
from nsync.records.true_names import TrueNames

INDEXED = {"files": [{"type": "index.json", "size": 500}, {"type": "index.txt", "size": 500}]}
EXPANDED = {**INDEXED, "_nsync": {"expanded": True}}


def stating(files, size, /, **more):
    return {"distribution": {"number_files": files, "size": size}, **more}


@pytest.mark.parametrize(
    ("document", "files", "size", "said"),
    [
        (stating(9, 9000, **INDEXED), 2, 1000, "2 of 9 files"),
        (stating(1, 10, **INDEXED), 2, 1000, "only a part"),
        (INDEXED, 2, 1000, "only a part"),
        (stating(9, 9000, _file_indices=[{}]), 0, 0, "0 of 9 files"),
        (stating(9, 90, **EXPANDED), 10, 1080, "8 of 9 files"),
        (stating("9", "90"), 8, 80, "8 of 9 files"),
        pytest.param(stating(9, 90, **EXPANDED), 11, 1090, None, id="expanded"),
        pytest.param(stating(9, 90, **INDEXED), 9, 90, None, id="a curator has attached the data"),
        pytest.param(stating(18, 90), 1, 90, None, id="an archive"),
        pytest.param(stating(9, 90), 9, 87, None, id="an old size"),
        pytest.param(stating(1, None), 0, 0, None, id="software that lies elsewhere"),
        pytest.param(stating(9, 90, relations=[{"type": "isParentOf", "recid": "2"}]), 0, 0, None, id="a release"),
    ],
)
def test_only_a_lack_of_data_is_a_shortfall(document, files, size, said):
    found = shortfall(document, files, size)
    assert found is None if said is None else found.startswith(said)


@pytest.mark.parametrize(
    ("written", "description", "kind"),
    [
        ("isParentOf", "Top samples", "HasPart"),
        ("isParentOf", "The corresponding raw data:", "References"),
        ("isChildOf", "", "IsPartOf"),
        ("isChildOf", "This table was derived from:", "IsDerivedFrom"),
        ("isChildOf", "This note is replaced by", "IsPreviousVersionOf"),
        ("isRelatedTo", "An earlier version:", "IsNewVersionOf"),
        ("IsObsoletedBy", "", "IsPreviousVersionOf"),
    ],
)
def test_a_relation_has_datacites_name(written, description, kind):
    (relation,) = relations_in({"relations": [{"type": written, "description": description, "recid": 7}]})
    assert (relation.kind, relation.recid) == (kind, "7")


KEYS = "files _nsync folder paths a--b uri type distribution number_files size relations recid"
VALUES = st.recursive(
    st.none() | st.integers() | st.floats() | st.text("a./", max_size=6),
    lambda inner: st.lists(inner, max_size=2) | st.dictionaries(st.sampled_from(KEYS.split()), inner, max_size=4),
)


@given(VALUES | VALUES.map(lambda path: {"_nsync": {"paths": {"a--b": path}}}))
def test_no_document_raises_an_error_or_leads_out_of_the_folder(document):
    assert not {"", ".", ".."} & set(TrueNames(document).of("a--b").split("/"))
    assert shortfall(document, 0, 0) != ""
    assert isinstance(relations_in(document), list)
