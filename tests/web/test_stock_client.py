"""Runs each command and option of Rucio's own client as a local user and as a guest (R9.2).

Either both get the same, or the guest is refused before anything is written. A command or option
that a new release of Rucio adds fails the first test, until `tests.support.web.stock_commands`
has a line with it.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from uuid import uuid4

import click
import pytest
from rucio.common.types import InternalScope
from rucio.core.rule import re_evaluate_did
from rucio.db.sqla.constants import DIDReEvaluation

from nsync.core.charter.verbs import VERB_SETS
from nsync.rucio_access.tables.private_values import PRIVATE_COLUMNS
from tests.support.plugins.repetitions import sampled
from tests.support.programs.postgres import Server
from tests.support.web import stock_commands as lines
from tests.support.web.stock_client import (
    COMMANDS,
    LOCAL,
    OLD_CLICK,
    Outcome,
    StockClient,
    account_of,
    files_in,
    without_accidents,
)
from tests.support.web.stock_world import OPEN_FILES, SHARED, add_private_data, grant, world

pytestmark = [
    pytest.mark.postgres,
    pytest.mark.filterwarnings(f"ignore:{OLD_CLICK}"),
    pytest.mark.filterwarnings("ignore:unclosed file.*dids.list:ResourceWarning"),  # `did content add --from-file`
]

GUEST = "cms"
WHERE_IT_WORKS = 'run it at cms, after eval "$(nsync login)"'
_VARYING = {"id", "rule_id", "guid", "md5", "accessed_at"}
_TABLES = ("dids", "contents", "contents_history", "did_meta", "replicas", "rules", "locks", "collection_replicas")


class Shell:
    """Runs the commands of one user in a new folder, with new names."""

    def __init__(self, stock: StockClient, user: str) -> None:
        self.stock, self.user, self.new = stock, user, f"new{next(stock.numbers)}"
        self.folder = stock.directory / self.new
        leaf = self.folder / f"{self.new}.tree" / f"{self.new}.branch" / f"{self.new}.leaf"
        leaf.mkdir(parents=True)
        for path in (self.folder / f"{self.new}.txt", leaf / f"{self.new}.1", leaf / f"{self.new}.2"):
            path.write_text("some text")
        (self.folder / "dids.list").write_text(f"{SHARED}:open.f0\n")
        (self.folder / "pfns.list").write_text("file://localhost/none\n")

    def run(self, line: str) -> Outcome:
        return self.stock.run(self.user, self.filled(line), self.folder)

    def as_after_the_judge(self) -> None:
        """Locks the attached files, and takes away the server's rules, which only guests get."""
        with self.stock.atlas.session() as session:
            for (name,) in self._rows("SELECT DISTINCT name FROM contents WHERE child_name LIKE :new"):
                re_evaluate_did(InternalScope(SHARED), name, DIDReEvaluation.ATTACH, session=session)
        for rule_id, name in self._rows("SELECT id, name FROM rules WHERE comments LIKE 'nsync:%' AND name LIKE :new"):
            assert len(self._rows(f"SELECT 1 FROM locks WHERE name = '{name}'")) == 1
            self.stock.atlas.edit(
                f"DELETE FROM locks WHERE name = '{name}'",
                f"DELETE FROM rules WHERE id = '{rule_id}'",
                f"UPDATE replicas SET lock_cnt = 0 WHERE name = '{name}'",
            )

    def prepare(self, *commands: str) -> None:
        for line in commands:
            done = self.run(line)
            assert (done.code, done.errors, done.refusals) == (0, [], []), line

    def filled(self, line: str) -> str:
        values = {"s": SHARED, "n": self.new, "me": account_of(self.user), "guid": uuid4().hex}
        if "{rule}" in line:
            ((values["rule"],),) = self._rows("SELECT replace(id::text, '-', '') FROM rules WHERE name LIKE :new")
        directory = self.stock.directory
        return line.format(**values, storage=directory / "storage", metalink=directory / "open.meta4")

    def result(self, line: str) -> dict[str, Any]:
        """Runs a command. Returns what the user has then, in a form that is the same for all."""
        done = self.run(line)
        assert done.refusals == []
        printed = sorted(self._plain(without_private_columns(done.printed)).splitlines())
        errors = sorted(map(self._plain, done.errors))
        return {"code": done.code, "printed": printed, "errors": errors, "files": self._files(self.folder)}

    def left(self) -> dict[str, Any]:
        """Returns the rows and the files on storage that have the new names, in the same form."""
        found: dict[str, Any] = {"storage": self._files(self.stock.directory / "storage", only=self.new)}
        for table in _TABLES:
            rows = self._rows(f"SELECT to_jsonb(r) FROM {table} r WHERE r::text LIKE :new")
            kept = [{key: value for key, value in row.items() if key not in _VARYING} for (row,) in rows]
            found[table] = sorted(self._plain(str(row)) for row in kept)
        return found

    def _rows(self, sql: str) -> list[tuple[Any, ...]]:
        return self.stock.atlas.query(sql, new=f"%{self.new}%")

    def _files(self, folder: Path, only: str = "") -> dict[str, str]:
        return {self._plain(name): self._plain(text) for name, text in files_in(folder).items() if only in name}

    def _plain(self, text: str) -> str:
        # A guest is shown the organisation as the owner of a scope.
        return re.sub(r"\b(root|guest-cms|atlas)\b(?!\.)", "ACCOUNT", without_accidents(text).replace(self.new, "NEW"))


def without_private_columns(printed: str) -> str:
    """Leaves out what no other instance gets, such as the owner and the rule of a DID."""
    return re.sub(rf"(?m)^({'|'.join(PRIVATE_COLUMNS)}|rule): .*\n", "", printed)


@pytest.fixture(scope="module")
def stock(
    postgres_server: Server, rucio_on_postgres: str, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[StockClient]:
    """Provides atlas, and a metalink file of one of its datasets."""
    with (
        postgres_server.database(template=rucio_on_postgres) as url,
        world(url, tmp_path_factory.mktemp("stock")) as made,
    ):
        listed = Shell(made, LOCAL).run("replica list file {s}:open --metalink")
        (made.directory / "open.meta4").write_text(listed.printed)
        yield made


@pytest.fixture(scope="module")
def local_results(stock: StockClient) -> dict[str, dict[str, Any]]:
    """Provides what a local user reads while atlas has only shared data."""
    return {line: Shell(stock, LOCAL).result(line) for line in lines.READING}


@pytest.fixture(scope="module")
def mixed(stock: StockClient, local_results: object) -> StockClient:
    """Provides atlas after private data were mixed into the shared ones."""
    add_private_data(stock)
    return stock


def unused_options(tree: dict[str, click.Command]) -> list[str]:
    """Returns the commands and options that no line has."""
    used = {name: set(options.split()) for name, options in lines.NOT_SENT.items()}
    for line in (*lines.READING, *(case[-1] for case in lines.WRITING), *lines.OWN_VIEW, *lines.REFUSED):
        name = max((name for name in tree if name and f"{line} ".startswith(f"{name} ")), key=len)
        used.setdefault(name, set()).update(shlex.split(line))
    found = [name for name, command in tree.items() if name not in used and not isinstance(command, click.Group)]
    for name, command in tree.items():
        options = [option for option in command.params if isinstance(option, click.Option) and option.name != "help"]
        found += [f"{name} {option.opts[0]}" for option in options if used.get(name, set()).isdisjoint(option.opts)]
    return found


def test_each_command_and_option_of_the_client_is_tried() -> None:
    assert unused_options(COMMANDS) == []


def test_a_new_option_or_command_would_be_noticed() -> None:
    tree = dict(COMMANDS)
    tree["download"] = click.Command("download", params=[*tree["download"].params, click.Option(["--newest"])])
    assert unused_options({**tree, "did rename": click.Command("rename")}) == ["did rename", "download --newest"]


@pytest.mark.parametrize("line", lines.READING)
def test_a_guest_reads_what_a_local_user_would_without_private_data(
    mixed: StockClient, local_results: dict[str, dict[str, Any]], line: str
) -> None:
    expected = local_results[line]
    assert bool(expected["errors"]) == (line in lines.FAILING), "both would fail for a mistake in the line"
    found = Shell(mixed, GUEST).result(line)
    assert found["printed"] == expected["printed"], set(found["printed"]) ^ set(expected["printed"])
    assert found == expected


@pytest.mark.long
@pytest.mark.parametrize("did", ["open", "all"])
def test_a_sample_has_as_many_files_as_were_asked_for(mixed: StockClient, did: str) -> None:
    """Most files of these collections are private."""
    for user, wanted in ((GUEST, 1), (GUEST, 2), (LOCAL, 2)):
        shell = Shell(mixed, user)
        shell.prepare(f"download {{s}}:{did} --nrandom {wanted} --dir sample --no-subdir")
        fetched = files_in(shell.folder / "sample")
        assert len(fetched) == wanted
        assert user == LOCAL or fetched.keys() <= OPEN_FILES.keys()


@pytest.mark.parametrize("case", sampled(lines.WRITING[::5], lines.WRITING), ids=lambda case: case[-1])
def test_a_guest_writes_what_a_local_user_does(mixed: StockClient, case: list[str]) -> None:
    results = []
    for user in (LOCAL, GUEST):
        shell = Shell(mixed, user)
        shell.prepare(*case[:-1])
        shell.as_after_the_judge()
        result = shell.result(case[-1])
        shell.as_after_the_judge()
        results.append({**result, **shell.left()})
    assert (results[0]["code"], results[0]["errors"]) == (0, [])
    assert results[1] == results[0]


@pytest.fixture(scope="module")
def uploader(mixed: StockClient) -> Shell:
    """Provides the shell of a guest who has uploaded a file."""
    shell = Shell(mixed, GUEST)
    shell.prepare(lines.OWN_FILE)
    return shell


@pytest.mark.parametrize(("line", "text"), lines.OWN_VIEW.items())
def test_a_guest_has_her_own_view_of_accounts_and_attributes(uploader: Shell, line: str, text: str) -> None:
    done = uploader.run(line)
    assert done.refusals == []
    assert uploader.filled(text) in done.printed + "".join(done.errors)


def refusal(shell: Shell, line: str) -> str:
    """Runs a command that must be refused before it writes. Returns the server's first reason."""
    before = shell.stock.written(), files_in(shell.folder)
    done = shell.run(line)
    assert done.refusals, done
    assert (shell.stock.written(), files_in(shell.folder)) == before
    # For this one command the client logs only a warning, also for a local user.
    assert done.refusals[0][:120] in "".join(done.errors) or line.startswith("did remove"), done
    return done.refusals[0]


def in_its_tier(line: str) -> Any:
    """Puts the commands of administrators into the long tier. test_routes covers their paths."""
    is_for_administrators = line.startswith(("account ", "config ", "rse ", "subscription "))
    return pytest.param(line, marks=[pytest.mark.long] if is_for_administrators else [])


@pytest.mark.parametrize("line", list(map(in_its_tier, lines.REFUSED)))
def test_anything_else_is_refused_with_the_place_where_it_works(uploader: Shell, line: str) -> None:
    reason = refusal(uploader, line)
    assert WHERE_IT_WORKS in reason[:120]
    assert "<" not in reason


UPLOADS = [
    lines.OWN_FILE,
    lines.OWN_DATASET,
    f"{lines.OWN_FILE} --register-after-upload",
    f"{lines.UPLOAD} --recursive {{n}}.tree",
]


@pytest.mark.long
def test_an_upload_that_cannot_end_does_not_begin(mixed: StockClient) -> None:
    """belle2 gets what an upload needs in steps. The client sends many requests, and goes on after
    some refusals."""
    shell = Shell(mixed, "belle2")

    def advice() -> set[str]:
        first, *others = (
            {part.partition("ask for: ")[2].split(" --rse")[0] for part in refusal(shell, line).splitlines()}
            for line in UPLOADS
        )
        assert all(other == first for other in others), "each way to upload names all that is missing"
        return first

    asking, quota = f"nsync grant add belle2 {SHARED} write", "rucio account limit set guest-belle2"
    assert advice() == {asking, quota}
    mixed.set_quota("belle2", "LENT")
    assert advice() == {asking}
    for verb in ("create", "attach"):
        grant(mixed.atlas, "belle2", verb)
        assert advice() == {asking}
    grant(mixed.atlas, "belle2", *VERB_SETS["write"])
    mixed.atlas.edit("DELETE FROM account_limits WHERE account = 'guest-belle2'")
    assert advice() == {quota}


@pytest.mark.parametrize("how", ["", "--register-after-upload"])
def test_an_upload_into_an_existing_dataset_counts_against_the_quota(mixed, request, how):
    request.addfinalizer(lambda: mixed.set_quota(GUEST, "LENT"))
    mixed.atlas.edit(
        "DELETE FROM updated_account_counters",
        "UPDATE account_limits SET bytes = 15 WHERE account = 'guest-cms'"
        " AND rse_id IN (SELECT id FROM rses WHERE rse = 'LENT')",
    )
    first, second, line = Shell(mixed, GUEST), Shell(mixed, GUEST), f"{lines.OWN_FILE} {{s}}:inbox {how}"
    first.prepare(line)
    assert "9 more bytes exceed the quota of guest-cms at LENT" in second.run(line).refusals[0]
    assert second.left()["replicas"] == []
    temporary = "rule add {s}:{n}.txt --copies 1 --rses LENT --lifetime 600"
    assert "others rely on" in refusal(first, temporary)
    Shell(mixed, LOCAL).prepare(f"did content remove --from-did {{s}}:inbox {{s}}:{first.new}.txt")
    first.prepare(temporary)
    assert mixed.atlas.query(f"SELECT expires_at IS NOT NULL FROM rules WHERE name = '{first.new}.txt'") == [(True,)]
    assert mixed.atlas.query("SELECT sum(bytes) FROM updated_account_counters") == [(9,)]


@pytest.mark.parametrize("key", ["author", "version", "rightsList", "metadata"])
def test_a_guest_without_publish_sets_no_key_of_a_published_citation(mixed, key):
    shell = Shell(mixed, GUEST)
    grant, attribute = refusal(shell, f"did metadata set {{s}}:record --key {key} --value x").splitlines()
    assert grant.endswith(f"{SHARED} publish")
    assert "--key nsync_publish" in attribute
    shell.prepare(
        "did metadata set {s}:record --key shape --value x", f"did metadata set {{s}}:inbox --key {key} --value x"
    )


def test_a_guest_lets_no_published_file_expire(mixed):
    guest = Shell(mixed, GUEST)
    guest.prepare("did add {s}:{n} --type dataset", lines.OWN_DATASET, "did update {s}:{n} --close")
    Shell(mixed, LOCAL).prepare(
        *(f"opendata did {verb} {{s}}:{guest.new}" for verb in ("add", "update --state public"))
    )
    guest.prepare("rule add {s}:{n}.txt --copies 1 --rses LENT --lifetime 5")
    assert mixed.atlas.query(f"SELECT 1 FROM rules WHERE name = '{guest.new}.txt' AND expires_at IS NULL")


def test_a_guest_takes_back_nothing_of_others(mixed: StockClient) -> None:
    shell = Shell(mixed, GUEST)
    for line in ("did content remove --from-did {s}:open {s}:open.f0", "did metadata unset {s}:open --key colour"):
        assert refusal(shell, line).endswith(f"nsync grant add cms {SHARED} remove")
    for line in ("did metadata set {s}:open --key lifetime --value 1", "did remove {s}:open"):
        assert "ask the operator of atlas" in refusal(shell, line)


@pytest.mark.parametrize(
    "use",
    [
        ["did add {s}:{n}.theirs --type dataset", "did content add --to-did {s}:{n}.theirs {s}:{n}.txt"],
        pytest.param(
            ["did add {s}:{n}.theirs --type container", "did content add --to-did {s}:{n}.theirs {s}:{n}"],
            marks=pytest.mark.long,
        ),
    ],
    ids=["file", "dataset"],
)
def test_a_guest_does_not_end_the_last_copy_on_which_others_rely(mixed: StockClient, use: list[str]) -> None:
    guest, curator = Shell(mixed, GUEST), Shell(mixed, LOCAL)
    guest.prepare(lines.OWN_DATASET)
    curator.prepare(*(line.replace("{n}", guest.new) for line in use))
    detach = "did content remove --from-did {s}:{n} {s}:{n}.txt"
    for _ in ("before the judge has locked the file", "after that"):
        for line in ("rule remove {rule}", "did remove {s}:{n}", "did remove {s}:{n}.txt", detach):
            assert "others rely on these data" in refusal(guest, line)
        with mixed.atlas.session() as session:
            re_evaluate_did(InternalScope(SHARED), guest.new, DIDReEvaluation.ATTACH, session=session)
    own_rule = guest.filled("{rule}")
    curator.prepare(f"rule add {{s}}:{guest.new}.txt --copies 1 --rses LENT")
    guest.prepare(f"rule remove {own_rule}")
    assert "others rely on these data" in refusal(guest, "did remove {s}:{n}.txt")


def test_a_closed_or_published_dataset_keeps_the_file_of_a_guest(mixed: StockClient) -> None:
    guest, curator = Shell(mixed, GUEST), Shell(mixed, LOCAL)
    guest.prepare(lines.OWN_DATASET, "did update {s}:{n} --close")
    assert "is closed" in refusal(guest, "did content remove --from-did {s}:{n} {s}:{n}.txt")
    curator.prepare(f"opendata did add {{s}}:{guest.new}")
    for line in ("rule remove {rule}", "did remove {s}:{n}", "did remove {s}:{n}.txt"):
        assert "others rely on these data" in refusal(guest, line)


def test_a_file_in_a_shared_archive_is_not_missing_in_silence(mixed: StockClient) -> None:
    """Rucio lists the archives of all files of a request or of none, and open.f1 is in a private
    one."""
    reason = refusal(Shell(mixed, GUEST), "download {s}:packed {s}:open.f1")
    assert f"get {SHARED}:packed out of its archive" in reason
    assert "secret" not in reason


def test_the_grant_remove_unsets_any_key_but_a_private_one(mixed: StockClient) -> None:
    """It comes last, because the grant stays."""
    shell = Shell(mixed, GUEST)
    grant(mixed.atlas, GUEST, "remove")
    shell.prepare("did metadata set {s}:inbox --key shape --value round", "did metadata unset {s}:inbox --key shape")
    there, absent = (refusal(shell, f"did metadata unset {{s}}:open --key secret_{end}") for end in ("key", "not"))
    assert there.replace("secret_key", "secret_not") == absent
