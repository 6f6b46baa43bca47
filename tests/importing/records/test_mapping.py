"""Tests the rules by which a record becomes a dataset, against Rucio's own schema."""

from __future__ import annotations

import json
from contextlib import nullcontext

import pytest
from hypothesis import given
from hypothesis import strategies as st
from rucio.common.schema import validate_schema

from nsync.core.namespace import fields
from nsync.core.namespace.canonical_json import normal_json, written
from nsync.core.namespace.keys import Attribute, Did
from nsync.core.namespace.ops import Assert
from nsync.importing.records import locations, mapping
from nsync.importing.records.entries import BadRecord
from nsync.importing.records.locations import Locations
from nsync.importing.writer.prefixes import RsePrefixes
from nsync.records import addresses
from nsync.records.true_names import TrueNames, may_have_true_name
from nsync.rucio_bridge.outgoing import withholding
from tests.support.documentation import ROOT

FILE = {"uri": "root://eos.example.org//open/a.root", "size": 7, "checksum": "adler32:0a1b2c3d"}


def mapped(file=None, where=None, **values):
    record = {"recid": "1", "files": [{**FILE, **(file or {})}], **values}
    return mapping.mapped(record, "ska", where or Locations({}, may_add=True), state=None)


@pytest.mark.parametrize(
    ("checksum", "adler32", "md5", "rules"),
    [
        ("ADLER32: 0A1B2C3D", "0a1b2c3d", None, []),
        ("adler32:1b2c3d", "001b2c3d", None, ["short-checksum"]),
        ("alder32:0a1b2c3d", "0a1b2c3d", None, ["short-checksum"]),
        ("md5:" + "0f" * 16, None, "0f" * 16, []),
        ("sha1:" + "0f" * 20, None, None, ["no-checksum"]),
        (None, None, None, ["no-checksum"]),
    ],
)
def test_a_checksum_is_written_as_rucio_has_it(checksum, adler32, md5, rules):
    item, applied = mapped({"checksum": checksum})
    assert (item.files[0].adler32, item.files[0].md5, list(applied)) == (adler32, md5, rules)


@pytest.mark.parametrize(
    ("file", "said"),
    [
        ({"checksum": "adler32:0a1b2c3d4"}, "adler32 has 8 hexadecimal digits"),
        ({"checksum": "adler:0a1b2c3d"}, "unknown kind 'adler'"),
        ({"checksum": "md5:0f"}, "md5 has 32"),
        ({"checksum": "0a1b2c3d"}, "write its kind before it"),
        *(({"size": size}, "whole number") for size in (None, -1, 1.5, True, "1,024", "7 kB", 1 << 60)),
        ({"uri": None}, "has no 'uri'"),
        ({"uri": "/open/a.root"}, "should be SCHEME://HOST"),
        ({"uri": "https://me:secret@eos.example.org/a"}, "https://…@eos.*without a user"),
        ({"uri": "https://eos.example.org/a?token=1"}, r"a\?…' has a query"),
        ({"uri": "https://eos.example.org/a/%2e%2e/b"}, r"has '\.', '\.\.'"),
        ({"uri": "https://eos.example.org/a/"}, "is a folder"),
        ({"uri": "https://eos.example.org/doi%3A10.5072%2fF1"}, "has %2F"),
        ({"uri": "https://eos.example.org/M%E4rz"}, "has %E4, which is not UTF-8"),
        ({"uri": "https://eos.example.org//a"}, "would be listed with the path '/a'"),
        ({"uri": "https://eos.example.org/a;v=2"}, "would be listed with the path '/a%3Bv=2'"),
        ({"uri": "https://eos.example.org/a%3FSignature=1"}, "would begin a query"),
        ({"uri": "ftp://eos.example.org/a"}, "no RSE is made for ftp:"),
    ],
)
def test_a_wrong_file_refuses_its_record(file, said):
    with pytest.raises(BadRecord, match=said):
        mapped(file)


@pytest.mark.parametrize("title", ["a\0", "\ud800", float("inf"), "x" * (4 << 20)], ids=lambda one: ascii(one)[:9])
def test_what_no_document_holds_refuses_its_record(title):
    with pytest.raises(BadRecord, match="which a document cannot store"):
        mapped(title=title)


@pytest.mark.parametrize(
    "record",
    [
        {"Files": [FILE]},
        {"file": [FILE]},
        {"DOI": "10.5072/A"},
        {"files": [{"uri": FILE["uri"], "size": 1, "cheksum": ""}]},
    ],
)
def test_a_mistyped_key_refuses_its_record(record):
    with pytest.raises(BadRecord, match=r"has the key '.*' and not"):
        mapping.mapped({"recid": 1, **record}, "ska", Locations({}, may_add=True), state=None)


def test_a_text_about_a_null_character_is_text():
    assert mapped(title=r"write \u0000").item.opendata.document["title"] == r"write \u0000"


@pytest.mark.parametrize(
    ("values", "name", "doi", "record_id", "rules"),
    [
        ({"recid": 7, "doi": "https://doi.org/10.5072/A.7"}, "record-7", "10.5072/A.7", 7, []),
        ({"recid": "007", "doi": ""}, "record-7", None, 7, []),
        ({"recid": "cms-7", "doi": "soon"}, "record-cms-7", None, None, ["no-doi", "no-record-id"]),
        ({"files": []}, "record-1", None, 1, ["no-files"]),
        ({"files": [{**FILE, "type": "index.json"}]}, "record-1", None, 1, ["index-files"]),
        ({"files": [{**FILE, "description": "x" * (4 << 20)}]}, "record-1", None, 1, ["large-document"]),
    ],
    ids=range(6),
)
def test_each_rule_about_a_record_is_noted(values, name, doi, record_id, rules):
    item, applied = mapped(**values)
    assert (item.did.name, item.opendata.doi, item.opendata.record_id, sorted(applied)) == (name, doi, record_id, rules)
    assert ("files" in item.opendata.document) == (rules != ["large-document"])


def test_the_manual_has_each_rule():
    page = (ROOT / "docs/reference/imports.md").read_text(encoding="utf-8")
    assert [code for code in mapping.RULES if f"| `{code}` |" not in page] == []


def test_a_file_at_two_servers_has_two_replicas_and_one_content():
    other = {**FILE, "uri": "https://www.example.org/open/a.root"}
    (file,) = mapped(files=[FILE, FILE, other]).item.files
    assert [one.rse for one in file.replicas] == ["ROOT_EOS-EXAMPLE-ORG", "HTTPS_WWW-EXAMPLE-ORG"]
    with pytest.raises(BadRecord, match="twice, with different sizes"):
        mapped(files=[FILE, {**other, "size": 8}])


@pytest.mark.parametrize(
    ("one", "other", "said"),
    [
        ("sha256:aa", "SHA-256:AA", None),
        ("sha256:aa", "sha256:bb", "twice, with different sizes or checksums"),
        ("sha256:aa", "sha1:aa", "no checksum shows"),
        (None, None, "no checksum shows"),
    ],
)
def test_a_path_at_two_servers_is_one_file_only_with_an_equal_checksum(one, other, said):
    with pytest.raises(BadRecord, match=said) if said else nullcontext():
        assert len(mapped(files=[{**FILE, "checksum": one}, at_web("open/a.root", checksum=other)]).item.files) == 1


def test_what_an_older_release_has_taken_stays_and_is_noted():
    record = {"recid": "1", "files": [{**FILE, "checksum": None}, at_web("/open/a.root", checksum=None)]}
    item, applied = mapping.mapped(record, "ska", Locations({}, may_add=True), None, earlier=record)
    assert [replica.path for replica in item.files[0].replicas] == ["open/a.root"] * 2
    assert applied["respelt"] == ["open/a.root"]


def test_a_root_address_may_gain_its_second_slash_but_not_lose_it():
    assert list(mapped({"uri": "root://eos.example.org/open/a.root"}).applied) == ["respelt"]
    (protocol,) = locations.rse_at([addresses.parse("root://eos.example.org//")]).protocols
    with pytest.raises(BadRecord, match=r"would be listed with the path '/open/a\.root'"):
        mapped(where=Locations({"EOS": [protocol._replace(prefix="/")]}, may_add=False))


def test_each_server_gets_an_rse_of_its_own_with_a_name_that_rucio_takes():
    where = Locations({}, may_add=True)
    hosts = ("a-b.org", "a.b.org", "a_b.org", "on-demand", "[::]", "x" * 250, "x" * 251)
    names = {where.located(addresses.parse(f"root://{host}//f"))[0].rse for host in hosts}
    assert len(names) == len(hosts)
    for name in names:
        validate_schema("rse", f"ATLAS_{name}_ON-DEMAND")
        assert not name.endswith("_ON-DEMAND")


def folder_at(url):
    return locations.rse_at([addresses.parse(url)]).protocols


@pytest.mark.parametrize(
    ("own", "foreign", "allowed", "prefix"),
    [
        ("root://eos.org//eos/site/", None, [], "//eos/open/"),
        ("root://eos.org//eos/opener/", None, [], "//eos/open/"),
        ("root://eos.org:1095//eos/site/", None, [], "//"),
        ("https://eos.org/eos/site/", None, [], "//"),
        (None, "https://eos.org/eos/open/cms/", [], "//eos/open/ska/"),  # the node would park it
        (None, "root://eos.org//eos/open/cms/", ["root://eos.org/eos/open/"], "//eos/open/ska/"),
        (None, "root://eos.org//eos/open/", ["root://eos.org/eos/open/"], "//"),
        ("root://eos.org//eos/", None, ["root://eos.org/eos/open/"], "//eos/open/"),
        ("root://eos.org//eos/", None, [], None),
        (None, "root://eos.org//eos/", ["root://eos.org/eos/open/"], None),
    ],
)
def test_a_new_rse_gets_the_widest_folder_that_disturbs_no_other(own, foreign, allowed, prefix):
    others = RsePrefixes(
        {"OWN": folder_at(own)} if own else {}, {"FAR": folder_at(foreign)} if foreign else {}, allowed
    )
    where = Locations({}, True, others)
    with nullcontext() if prefix else pytest.raises(BadRecord, match="each of its folders would clash"):
        mapped({"uri": "root://eos.org//eos/open/ska/a"}, where)
    assert [rse.protocols[0].prefix for rse in where.added] == ([prefix] if prefix else [])


def test_a_server_gets_a_limited_number_of_rses():
    where = Locations({}, True, RsePrefixes({"OWN": folder_at("root://eos.org//site/")}, {}))
    for number in range(locations.FOLDERS_MAX):
        mapped({"uri": f"root://eos.org//{number}/a"}, where)
    with pytest.raises(BadRecord, match="add one with --storage and --rse"):
        mapped({"uri": "root://eos.org//more/a"}, where)


def test_a_file_that_leaves_the_tape_gets_the_folder_of_that_tape():
    where = Locations({"RUN_ON-DEMAND": folder_at("root://eos.example.org//open/")}, may_add=True)
    assert mapped(where=where).item.files[0].replicas[0][:2] == ("RUN", "a.root")


def test_a_file_lies_at_the_rse_with_the_longest_prefix_however_its_address_is_spelt():
    folders = {"ALL": "davs://eos.example.org/", "OPEN": "https://eos.example.org:443/open"}
    where = Locations(
        {name: locations.rse_at([addresses.parse(url)]).protocols for name, url in folders.items()}, False
    )
    assert where.located(addresses.parse("HTTPS://EOS.example.org//open/a%20b"))[0][:2] == ("OPEN", "a b")
    assert where.located(addresses.parse("https://eos.example.org/opener/a"))[0][:2] == ("ALL", "opener/a")
    with pytest.raises(BadRecord, match="is not stored at the RSE ALL, OPEN"):
        mapped(where=where)


PATHS = st.text("ab/-._~ é", min_size=1, max_size=6).flatmap(lambda end: st.sampled_from([end, "x" * 260 + end]))


@given(st.sets(PATHS.filter(lambda one: not {"", ".", ".."} & set(one.split("/"))), max_size=20))
def test_rucio_takes_the_name_of_any_path_and_no_two_paths_share_one(paths):
    names = {mapping.file_name(one) for one in paths}
    assert len(names) == len(paths)
    for name in names:
        validate_schema("name", name)
        assert "/" not in name  # Rucio's client would look for a folder


@given(st.sets(PATHS.filter(lambda path: not {"", ".", ".."} & set(path.split("/"))), max_size=8), st.data())
def test_each_file_has_its_true_name_from_the_document_alone(ends, data):
    paths = ["README", *sorted({end + "z" for end in ends})]
    folder = data.draw(st.sampled_from(["", "open/", "a~b/", "long" * 70 + "/"]))
    entries = [{**FILE, "uri": f"root://eos.example.org//{folder}{path}"} for path in paths]
    listed = data.draw(st.integers(0, len(paths)))
    corrected = [folder + path for path in data.draw(st.sets(st.sampled_from(paths)))]
    what = ({"recid": 1, "files": entries[:listed]}, "ska", Locations({}, may_add=True), None, entries[listed:])
    item = mapping.mapped(*what, find_corrected=lambda _: corrected).item
    assert [TrueNames(item.opendata.document).of(file.name) for file in item.files] == paths
    for file in item.files:
        validate_schema("name", file.name)
    assert mapping.mapped(*what, earlier=item.opendata.document).item == item._replace(replaced=frozenset())


def test_true_names_stay_when_files_go_and_a_higher_folder_is_told():
    deep = {**FILE, "uri": FILE["uri"].replace("a.root", "1/b.root")}
    both, alone = (mapped(files=files).item.opendata.document for files in ([FILE, deep], [deep]))
    item = mapping.mapped(alone, "ska", Locations({}, True), None, earlier=both).item
    assert TrueNames(item.opendata.document).of(item.files[0].name) == "1/b.root"
    assert mapping.mapped(both, "ska", Locations({}, True), None, earlier=alone).applied == {
        "new-folder": ["/open/1/ as /open/"]
    }


def at_web(path, **stated):
    return {**FILE, "uri": f"https://repository.example.org/{path}", **stated}


def true_names(item):
    return [TrueNames(item.opendata.document).of(file.name) for file in item.files]


@pytest.mark.parametrize(
    ("files", "names", "rules"),
    [
        ([at_web("api/a.csv/content", key="a.csv"), at_web("api/4711", filename="b é.csv")], ["a.csv", "b é.csv"], []),
        ([at_web("api/1/a.csv", key="a.csv"), at_web("api/2", key="7", filename="x/b")], ["a.csv", "x/b"], []),
        ([at_web("4711", key="a.csv")], ["a.csv"], ["renamed"]),
        ([at_web("api/1/a", key="a"), at_web("api/2/a", key="a")], ["1/a", "2/a"], ["unusable-name"]),
        ([at_web("api/a"), at_web("api/b", key="a")], ["a", "b"], ["unusable-name"]),
        *(([at_web("api/a", key=name)], ["a"], ["unusable-name"]) for name in ("../a", "/etc/a", "a\nb", "a/")),
    ],
)
def test_a_file_has_the_name_that_its_entry_states(files, names, rules):
    item, applied = mapped(files=files)
    assert (true_names(item), list(applied)) == (names, rules)
    assert all(may_have_true_name(file.name) for file in item.files), "else readers do not ask for it"


def test_the_names_in_an_index_of_the_portal_keep_their_folders():
    indexed = [at_web(f"run/{n}/a{n}.root", filename=f"a{n}.root", key=f"index.json_{n}") for n in (1, 2)]
    item = mapping.mapped({"recid": 1}, "ska", Locations({}, may_add=True), None, indexed).item
    assert true_names(item) == ["1/a1.root", "2/a2.root"]
    assert "paths" not in item.opendata.document["_nsync"]


def test_a_corrected_file_with_a_stated_name_keeps_both_names_in_later_imports():
    files = [at_web("api/1", key="2"), at_web("api/2", key="b.csv"), at_web("api/~", key="c.csv")]
    what = ({"recid": 1, "files": files}, "ska", Locations({}, may_add=True), None)
    item = mapping.mapped(*what, find_corrected=lambda _: ["api/1", "api/~"]).item
    assert true_names(item) == ["2", "b.csv", "c.csv"]
    assert mapping.mapped(*what, earlier=item.opendata.document).item == item._replace(replaced=frozenset())


@pytest.mark.parametrize(
    ("value", "said"),
    [
        (json.loads("[" * 200 + "]" * 200), "more than 200 levels"),
        (10**4000, "more than 4000 digits"),
        ([1e300] * 10, None),
        (json.loads("[" * 199 + "]" * 199), None),
    ],
    ids=range(4),
)
def test_a_record_is_refused_exactly_if_the_node_would_withhold_its_document(value, said):
    text = normal_json(written({"recid": "1", "files": [FILE], "x": value}))
    withheld = withholding.refusal(Assert(Attribute(Did("ska", "record-1"), fields.OPENDATA_META), text))
    assert (withheld is None) == (said is None)
    with pytest.raises(BadRecord, match=said) if said else nullcontext():
        mapped(x=value)
