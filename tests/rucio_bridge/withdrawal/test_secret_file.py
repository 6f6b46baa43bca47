"""Tests what its home and its holders are told while one file of a record is taken back."""

from __future__ import annotations

import re
from contextlib import suppress
from unittest.mock import Mock, patch

import pytest
from rucio.core.rule import update_rule

from nsync.core.namespace.keys import Did
from nsync.curation import listings, withdrawal_warnings, withdrawn_data
from nsync.errors import ConfigError
from nsync.preservation.releasing.commands import release_kept
from tests.support import cli
from tests.support.bridge import deleting
from tests.support.bridge.curating import set_open_data, settle_and_compare
from tests.support.bridge.kept_copies import deleted, found, kept, mirror
from tests.support.bridge.releasing import InProcess, release
from tests.support.bridge.taking_back import change, publish, withdraw
from tests.support.databases.stored_pairs import stored_pair

D, SECRET, GOOD = (Did("atlas.private", name) for name in ("d", "d.f0", "d.f1"))
THEIRS = Did("cms", "theirs")


@stored_pair()
def pair(pair):
    pair[0].publish_dataset(*D.names, files=2)
    settle_and_compare(pair)


# ---- advice that is followed late (R7.26)


def play(pair, acts):
    atlas, cms = pair
    for act in acts.split(", "):
        verb, _, which = act.partition(" ")
        file = {"secret": SECRET, "good": GOOD, "record": D}[which]
        if verb == "detach":
            change(atlas, D, detach=[file])
        elif verb == "share":
            publish(atlas, Did(D.scope, "other"), [file])
        elif verb == "rescue":  # the advice for a last copy
            mirror(cms, Did(*kept(cms)[str(file)].dataset.split(":")))
        else:
            withdraw(atlas, file, undo=verb == "undo")
        settle_and_compare(pair)


@pytest.mark.parametrize(
    ("meanwhile", "going"),
    [
        ("detach good, withdraw good, undo good", {SECRET.name}),
        ("detach good, rescue good", {SECRET.name}),
        pytest.param("detach good, withdraw good, undo secret", {GOOD.name}, marks=pytest.mark.long),
        pytest.param("undo secret", set(), marks=pytest.mark.long),
    ],
)
def test_late_advice_deletes_exactly_what_is_withdrawn_by_then(pair, meanwhile, going):
    _, cms = pair
    mirror(cms, D)
    play(pair, "detach secret, withdraw secret")
    said = found(cms, pair)
    assert "last-copy" not in said, "even before the next retry"
    option, named = re.search(r"'nsync did release (\S+) (\S+)'", said["withdrawn-copy"]).groups()
    play(pair, meanwhile)
    with suppress(ConfigError):
        release(cms, named, last_too=option == "--last-copies", only_withdrawn=option == "--withdrawn")
    assert deleted(cms) == going
    assert "withdrawn-copy" not in found(cms, pair)


def test_a_person_is_asked_before_the_last_copy_of_a_withdrawn_file_goes(pair):
    _, cms = pair
    mirror(cms, D)
    play(pair, "detach secret, withdraw secret")
    declining = Mock(offer=lambda _: False)
    with pytest.raises(ConfigError, match="nothing is unlocked"):
        release_kept(cms.bridge.database, [str(D)], declining, outside=InProcess(cms), only_withdrawn=True)
    assert deleted(cms) == set()
    release(cms, str(D), only_withdrawn=True)  # nobody is there to be asked
    assert deleted(cms) == {SECRET.name}


def paste(at, line):
    """Runs the commands of a line up to the first that fails, as a shell does."""
    for command in line.split(" && "):
        words = command.split()
        if words[0] == "nsync":
            with patch.object(listings, "get_engine", lambda: at.engine):
                if cli.run(*words[1:]).returncode:
                    return
        elif command.startswith("rucio rule update"):
            with at.session() as session:
                update_rule(words[3], {"lifetime": 0}, session=session)
        else:
            deleting.follow(at, command)


@pytest.mark.parametrize(
    ("ruled", "before", "meanwhile", "going"),
    [
        (SECRET, "withdraw record", "undo record", set()),
        (THEIRS, "withdraw secret", "withdraw good", {SECRET.name}),
        (D, "withdraw record", "undo record, share good, withdraw record", set()),
        # A file belongs to the withdrawal of the collection that it left last (ADR 45).
        (D, "withdraw record", "undo record, detach good, withdraw record", {SECRET.name, GOOD.name}),
        pytest.param(SECRET, "withdraw secret", "withdraw good", {SECRET.name}, marks=pytest.mark.long),
        pytest.param(THEIRS, "withdraw secret", "undo secret", set(), marks=pytest.mark.long),
        pytest.param(THEIRS, "detach secret, withdraw secret", "undo secret", set(), marks=pytest.mark.long),
        pytest.param(D, "withdraw record", "undo record", set(), marks=pytest.mark.long),
        pytest.param(D, "withdraw record", "withdraw good", {SECRET.name, GOOD.name}, marks=pytest.mark.long),
    ],
)
def test_late_advice_for_other_rules_deletes_nothing_that_is_shared_again(pair, ruled, before, meanwhile, going):
    _, cms = pair
    if ruled == THEIRS:
        publish(cms, THEIRS, [SECRET, GOOD])
    mirror(cms, ruled, locked=False)
    play(pair, before)
    (line,) = (quoted for quoted in found(cms, pair)["withdrawn-copy"].split("'") if "rucio " in quoted)
    play(pair, meanwhile)
    paste(cms, line)
    assert deleted(cms) == going


def test_a_secret_that_was_rescued_with_a_lost_file_stays_a_problem(pair):
    _, cms = pair
    mirror(cms, D)
    play(pair, "detach good, detach secret, withdraw secret")
    assert re.search("release --withdrawn .*rucio rule add", found(cms, pair)["last-copy"])
    play(pair, "rescue good")
    release(cms, str(D))
    assert deleted(cms) == set()
    parent, file = re.search(r"content remove --from-did (\S+) (\S+)'", found(cms, pair)["withdrawn-copy"]).groups()
    cms.detach(*parent.split(":"), [file.split(":")])
    assert deleted(cms) == {SECRET.name}
    assert "withdrawn-copy" not in found(cms, pair)


def test_a_rule_on_a_local_dataset_with_a_withdrawn_file_is_a_problem(pair):
    _, cms = pair
    publish(cms, THEIRS, [SECRET, GOOD])
    mirror(cms, THEIRS)
    play(pair, "withdraw secret")
    assert (
        f"--open {THEIRS} && rucio did content remove --from-did {THEIRS} {SECRET} &&"
        in found(cms, pair)["withdrawn-copy"]
    )
    change(cms, THEIRS, detach=[SECRET])
    assert deleted(cms) == {SECRET.name}


# ---- what remains at the home


def test_the_home_learns_of_the_same_bytes_in_another_record_and_of_its_own_copy(pair, monkeypatch):
    atlas, _ = pair
    secret, twin, other = (Did("atlas.private", name) for name in ("v2.secret", "v1.secret", "v1.other"))
    atlas.add_files(secret.scope, [secret.name, twin.name, "unshared"], adler32="000000aa")
    atlas.add_files(secret.scope, [other.name], adler32="000000bb")
    publish(atlas, Did(secret.scope, "v1"), [twin, other])
    publish(atlas, Did(secret.scope, "v2"), [secret])
    settle_and_compare(pair)
    done = deleting.withdraw(atlas, secret)
    assert f"still shared as {twin};" in done.stderr
    assert "--delete-files" in done.stdout
    with atlas.bridge.database.reading() as tx:
        assert [report.stored_at for report in withdrawn_data.report(tx, 0)] == [("DISK",)]
    assert "still shared as" not in deleting.withdraw(atlas, twin).stderr
    monkeypatch.setattr(withdrawal_warnings, "SEARCH_S_MAX", 0)
    assert "cannot tell" in deleting.withdraw(atlas, secret).stderr


@pytest.mark.long
def test_an_undo_says_how_a_detached_file_returns(pair):
    atlas, cms = pair
    play(pair, "detach good, withdraw good, withdraw secret")
    assert "does not attach" not in deleting.withdraw(atlas, "--undo", SECRET).stderr
    assert f"rucio did content add --to-did {D} {GOOD} &&" in deleting.withdraw(atlas, "--undo", GOOD).stderr
    change(atlas, D, attach=[GOOD])
    settle_and_compare(pair)
    assert cms.children(*D.names) == {SECRET.name, GOOD.name}


@pytest.mark.postgres
@pytest.mark.parametrize("pair", ["postgresql"], indirect=True)  # Rucio stores no documents on SQLite
@pytest.mark.parametrize(
    "document", [{"files": [{"uri": "https://127.0.0.1/data/d.f0"}]}, {"_nsync": {"paths": {"d.f0": "a person"}}}]
)
@pytest.mark.sample("document0-postgresql")
def test_the_home_is_told_while_a_document_names_a_withdrawn_file(pair, document):
    atlas, cms = pair
    set_open_data(atlas, D, meta=document)
    play(pair, "detach secret, withdraw secret")
    assert str(SECRET) in found(atlas, pair)["named-in-document"]
    assert "named-in-document" not in found(cms, pair)
    set_open_data(atlas, D, meta={"title": "d"})
    settle_and_compare(pair)
    assert "named-in-document" not in found(atlas, pair)
