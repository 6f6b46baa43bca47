"""Tests of charters and manifests: what they may say, and whose signatures make them valid
(R5.1)."""

from __future__ import annotations

from typing import Any

import pytest

from nsync.core.charter.amendments import leaving, open_proposals
from nsync.core.charter.charter import FederationId, Place
from nsync.core.charter.documents import CHARTER, Document, decode, key_entry, new_manifest
from nsync.core.charter.known_documents import MANIFESTS_BYTES_MAX, PROPOSALS_MAX, KnownDocuments
from nsync.core.charter.lines import Anchor
from nsync.errors import ConfigError
from nsync.signing import SigningKey, verify
from tests.support.fixed_keys import KEYS, NAMES, ROOTS, charter_document, known, manifest

pytestmark = pytest.mark.quick


FIRST = KnownDocuments.read(charter_document(), verify)
FEDERATION = FIRST.federation
DUNE, STRANGER = SigningKey(b"\x60" * 32), SigningKey(b"\x61" * 32)
END = Place(7, b"h" * 16)


def entry(name: str = "dune", **changes: Any) -> dict[str, Any]:
    return {"name": name, "roots": [DUNE.public.hex()], "threshold": 1, "scopes": [name], "dois": [], **changes}


def following(known: KnownDocuments, *entries: dict[str, Any], **changes: Any) -> Document:
    """Returns the next version of the charter, without signatures. `entries` replace the
    organisations of the same names."""
    before = known.document(known.charter_chain()[-1])
    names = {one["name"] for one in entries}
    organisations = [*(one for one in before.body["organisations"] if one["name"] not in names), *entries]
    next_ = {
        "version": before.body["version"] + 1,
        "federation": FEDERATION.hex(),
        "previous": before.hash.hex(),
        "organisations": organisations,
    }
    return Document(CHARTER, {**before.body, **next_, **changes}, {})


def signed(document: Document, *names: str) -> Document:
    for name in names:
        document = document.with_signature(ROOTS[name])
    return document


def instance(name: str, *keys: dict[str, Any], **changes: Any) -> dict[str, Any]:
    return {"name": name, "url": f"https://{name}.org", "keys": list(keys), **changes}


def manifest_of_cms(*keys: dict[str, Any], number: int = 2, **changes: Any) -> Document:
    """Returns the next manifest of cms, without signatures."""
    return new_manifest(FEDERATION, "cms", number, [{**instance("cms", *keys), **changes}])


def refusal(document: Document, before: KnownDocuments = FIRST) -> str:
    """Returns why a document that a peer has brought is refused."""
    after, (reason,) = before.with_documents([document], verify, tuple)
    assert after.digest == before.digest
    return reason


def test_half_is_not_enough_and_signatures_add_up() -> None:
    version = following(FIRST, entry())
    one, other = known([signed(version, "atlas")], FIRST), known([signed(version, "cms")], FIRST)
    assert one.charter().version == other.charter().version == 1
    (proposal,) = one.proposals
    assert proposal.missing[0] == "1 of the 2 required organisations signed version 2 of the charter"
    assert known(other, one).charter().version == 2
    assert known(one, other).digest == known(other, one).digest


def test_what_only_a_newcomer_has_signed_is_not_kept() -> None:
    """Anybody can make keys, so outsiders could fill every database."""
    version = following(FIRST, entry()).with_signature(DUNE)
    assert "no authorised root key has signed it" in refusal(version)
    admitted = known([signed(version, "atlas", "cms")], FIRST)
    assert DUNE.public in admitted.document(version.hash).signatures


def test_a_proposal_that_was_overtaken_asks_nobody_any_more() -> None:
    asked = known([signed(following(FIRST, entry()), "atlas")], FIRST)
    assert [one.asked for one in open_proposals(asked)] == [("cms", "belle2")]
    other = signed(following(FIRST, entry(), name="another"), "cms", "belle2")
    assert known([other], asked).proposals
    assert open_proposals(known([other], asked)) == []


def test_who_leaves_keeps_the_ends_of_its_revoked_keys() -> None:
    key = {**key_entry(FEDERATION, "cms", KEYS["cms"]), "ends": [[END.seq, END.hash.hex()]]}
    closed = known([signed(manifest_of_cms(key), "cms")], FIRST)
    (left,) = leaving(closed, "cms", {})["left"]
    assert left["ends"] == [[END.seq, END.hash.hex()]]


def test_of_two_next_versions_one_takes_effect_and_what_follows_decides() -> None:
    dune, ska = following(FIRST, entry()), following(FIRST, entry("ska"))
    both = known([signed(dune, "atlas", "cms"), signed(ska, "cms", "belle2")], FIRST)
    wins, loses = sorted((dune, ska), key=lambda one: one.hash)
    assert both.charter_chain()[-1] == wins.hash, (
        "of two chains of the same length, the one with the smaller hash counts"
    )
    longer = {**loses.body, "version": 3, "federation": FEDERATION.hex(), "previous": loses.hash.hex()}
    assert known([signed(Document(CHARTER, longer, {}), *NAMES)], both).charter().version == 3


def test_what_an_organisation_of_the_other_charter_signs_is_known_and_has_no_effect() -> None:
    """Logs of others may name its segments. They must not wait for these for ever (R4.6)."""
    next_ones = {name: following(FIRST, entry(name)) for name in ("dune", "ska")}
    both = known([signed(next_ones["dune"], "atlas", "cms"), signed(next_ones["ska"], "cms", "belle2")], FIRST)
    loses = max(next_ones, key=lambda name: next_ones[name].hash)
    its = new_manifest(FEDERATION, loses, 1, [instance(loses, key_entry(FEDERATION, loses, STRANGER))])
    charter = known([its.with_signature(DUNE)], both).charter()
    outsider = charter.organisation(loses)
    assert outsider is not None
    assert outsider.has_left
    assert charter.home(loses) is None
    (key,) = outsider.keys
    assert key.key == STRANGER.public
    assert key.ends == (), "its segments are stored, and its statements are void"


def test_nobody_goes_back_behind_the_version_by_which_he_joined() -> None:
    """A thief has the root keys of all founders, and writes a longer chain of charters without
    dune. dune stays with the charter by which it joined."""
    joined = known([signed(following(FIRST, entry()), "atlas", "cms")], FIRST)
    others, at = FIRST, []
    for number in range(3):
        at.append(signed(following(others, name=f"stolen {number}"), *NAMES))
        others = known([at[-1]], others)
    found = known(at, joined)
    assert found.charter().name == "stolen 2"
    dune = found.anchored(Anchor(joined.charter_chain()[-1], "dune")).charter().organisation("dune")
    assert dune is not None
    assert not dune.has_left


@pytest.mark.parametrize(
    ("document", "text"),
    [
        (following(FIRST, entry(scopes=["atlas.x"])), "scope prefix 'atlas.x' of dune lies within 'atlas' of atlas"),
        (
            following(FIRST, entry(dois=["10.5072/atlas.1"])),
            "DOI prefix '10.5072/ATLAS.1' of dune lies within",
        ),
        (following(FIRST, entry("cms", scopes=["else"])), "cms loses its scopes"),
        (following(FIRST, entry("dune-1")), "organisation 'dune-1' is not 1 to 19 of"),
        (following(FIRST, entry(threshold=2)), "has threshold 2 with 1 root keys"),
        (following(FIRST, organisations=[]), "names 0 organisations"),
        (following(FIRST, version=3), "version 3 cannot follow version 1"),
        (following(FIRST, previous="ab" * 16), "the version before version 2 is not known here"),
        (
            new_manifest(FEDERATION, "dune", 1, [instance("dune", key_entry(FEDERATION, "dune", DUNE))]),
            "have it admitted first",
        ),
        (
            new_manifest(FederationId(bytes(16)), "cms", 2, [instance("cms", key_entry(FEDERATION, "cms", DUNE))]),
            "is of another federation",
        ),
        (
            manifest_of_cms(key_entry(FEDERATION, "dune", DUNE), name="dune"),
            "should be called cms or cms-",
        ),
        (
            manifest_of_cms(key_entry(FEDERATION, "atlas", DUNE)),
            "has not signed that it speaks for cms",
        ),
        (manifest_of_cms(), "instance 'cms' has no key"),
        (
            manifest_of_cms(key_entry(FEDERATION, "cms", DUNE), url="ftp://x"),
            "it must start with http",
        ),
    ],
)
def test_what_no_document_may_say(document: Document, text: str) -> None:
    assert text in refusal(signed(document, *NAMES).with_signature(DUNE))


def test_nobody_revokes_anothers_key() -> None:
    """Only the organisation itself can revoke its key. If it names a later end, what the key signed
    until then is valid again."""
    stolen = {**key_entry(FEDERATION, "cms", KEYS["cms"]), "ends": []}
    assert "no authorised root key has signed it" in refusal(
        new_manifest(FEDERATION, "cms", 2, [instance("cms", stolen)]).with_signature(ROOTS["atlas"])
    )
    closed = known([manifest(FEDERATION, "cms", 2, [instance("cms", stolen)])], FIRST)
    assert closed.charter().by_name("cms").is_closed
    assert closed.charter().by_name("cms").keys[0].ends == ()
    again = {**stolen, "ends": [[END.seq, END.hash.hex()]]}
    assert known([manifest(FEDERATION, "cms", 3, [instance("cms", again)])], closed).charter().by_name("cms").keys[
        0
    ].ends == (END,)


def test_a_manifest_that_leaves_out_a_key_revokes_nothing() -> None:
    """Two administrators wrote a manifest at the same time, and neither knew of the other one's
    key."""
    one, other = (
        manifest(
            FEDERATION,
            "cms",
            2,
            [instance("cms", key_entry(FEDERATION, "cms", KEYS["cms"]), key_entry(FEDERATION, "cms", key))],
        )
        for key in (DUNE, STRANGER)
    )
    cms = known([one, other], FIRST).charter().by_name("cms")
    assert {key.key for key in cms.keys} == {KEYS["cms"].public, DUNE.public, STRANGER.public}
    assert not cms.is_closed


def test_what_nobody_agrees_to_is_bounded() -> None:
    found = FIRST
    for number in range(PROPOSALS_MAX):
        found = known([signed(following(FIRST, entry(), name=f"number {number}"), "atlas")], found)
    more = following(FIRST, entry(), name="one more")
    assert f"those who signed it already have {PROPOSALS_MAX} proposals here" in refusal(signed(more, "atlas"), found)
    assert known([signed(more, "cms")], found).charter().version == 1, "others can still make proposals"
    assert known([signed(more, "atlas", "cms")], found).charter().version == 2, (
        "a proposal with enough signatures is still accepted"
    )


def test_manifests_of_one_organisation_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    assert MANIFESTS_BYTES_MAX > 1 << 20
    monkeypatch.setattr("nsync.core.charter.known_documents.MANIFESTS_BYTES_MAX", 1000)
    large = instance("cms", key_entry(FEDERATION, "cms", DUNE), url=f"https://{'x' * 900}.org")
    assert "manifest of cms: its other manifests already take" in refusal(manifest(FEDERATION, "cms", 2, [large]))


@pytest.mark.parametrize(
    "text",
    ["", "{}", "[]", '{"charter": {}, "signatures": {}}', '{"law": {"format": 1}, "signatures": {}}', "[" * 9999],
)
def test_what_is_no_document_is_refused_with_a_text(text: str) -> None:
    with pytest.raises(ConfigError):
        decode(text)
