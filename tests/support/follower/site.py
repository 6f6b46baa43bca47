"""Runs the follower in the process of the tests, on a Rucio with the VOs `ska` and `alien`.

Other members are programs on nsync's library. What local users do is done by Rucio's core.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest
from rucio.common.exception import OpenDataDataIdentifierNotFound
from rucio.common.types import InternalAccount, InternalScope
from rucio.core import account, did, opendata, replica, rse, rule, scope
from rucio.core.account_limit import set_local_account_limit
from rucio.daemons.reaper import reaper
from rucio.db.sqla import models
from rucio.db.sqla import session as rucio_session
from rucio.db.sqla.constants import AccountType, DatabaseOperationType, OpenDataDIDState
from sqlalchemy import Engine, create_engine, event, select
from sqlalchemy.orm import Session, sessionmaker

import nsync
from nsync import Did, Namespace, SigningKey
from nsync.common.clocks import wall_ms
from nsync.core.namespace.names import core_key
from nsync.follower.rounds import Follower, Report
from nsync.store.catalogue import withdrawals
from nsync.store.peers import running_nodes
from nsync.store.peers.running_nodes import NodeRecord
from tests.support.programs.postgres import SCHEMA, Server
from tests.support.scenarios import daemons

VO, OTHER_VO = "ska", "ali"
ROUNDS_MAX = 300
ALL_ON = {"read": 1, "write": 1, "delete": 1}


@contextmanager
def postgresql_engine(server: Server) -> Iterator[Engine]:
    """Yields a new database with Rucio's tables, and none of nsync."""
    with server.database() as url:
        engine = create_engine(url)
        event.listen(engine, "connect", rucio_session.psql_convert_decimal_to_float)
        try:
            with engine.begin() as connection:
                connection.exec_driver_sql(f"CREATE SCHEMA {SCHEMA}")
            models.register_models(engine)
            yield engine
        finally:
            engine.dispose()


def empty(engine: Engine) -> None:
    """Deletes all rows of Rucio, and adds the two VOs, each with root, a scope and a disk.
    Rucio's public route is closed, as the manual asks."""
    with Session(engine) as session, session.begin():
        for table in reversed(models.BASE.metadata.sorted_tables):
            session.execute(table.delete())
        models.Config(section="api", opt="endpoints_remove", value="opendata_public").save(session=session)
        for vo in (VO, OTHER_VO):
            models.VO(vo=vo, description=vo, email="root@example.org").save(session=session)
            root = InternalAccount("root", vo=vo)
            account.add_account(root, AccountType.SERVICE, None, session=session)
            scope.add_scope(InternalScope("ska.open", vo=vo), root, session=session)
            rse_id = rse.add_rse("DISK", vo, session=session)
            set_local_account_limit(root, rse_id, 10**12, session=session)
            protocol = {"scheme": "root", "hostname": f"{vo}.example.org", "port": 1094, "prefix": "//data/"}
            protocol.update(impl="rucio.rse.protocols.xrootd.Default", domains={"lan": ALL_ON, "wan": ALL_ON})
            rse.add_protocol(rse_id, protocol, session=session)


def files(dataset: str, count: int = 2, scope: str = "atlas.open") -> list[Any]:
    """Returns the statements of a dataset with files at DISK."""
    said: list[Any] = [nsync.dataset(f"{scope}:{dataset}")]
    for number in range(count):
        name = f"{scope}:{dataset}.{number:03}"
        said += [
            nsync.file(name, 10, "00000001"),
            nsync.attach(f"{scope}:{dataset}", name),
            nsync.replica(name, "DISK"),
        ]
    return said


def public(dataset: str, count: int = 2, **values: Any) -> list[Any]:
    """Returns the same for a PUBLIC dataset of atlas."""
    return [files(dataset, count), nsync.opendata(f"atlas.open:{dataset}", "PUBLIC", **values)]


def note_node(engine: Engine, ended: bool = False) -> None:
    """Writes the record by which a sidecar's node shows that it runs."""
    running_nodes.write(engine, NodeRecord(running_nodes.this_process(), wall_ms(), ended))


def withdrawal(name: str) -> list[Any]:
    """Returns the statements with which atlas withdraws a DID."""
    did = Did("atlas.open", name)
    return [nsync.remove(did, recursive=True), withdrawals.statement(core_key(did), "consent", True)]


class FollowingSite:
    """Holds the Rucio of ska, its sidecar, and the member atlas."""

    def __init__(self, engine: Engine, atlas: Namespace, sidecar: Namespace) -> None:
        self.engine, self.atlas, self.sidecar = engine, atlas, sidecar
        self.name, self.sessions = VO, sessionmaker(engine)
        self.options: dict[str, Any] = {}

    def publish(self, *said: Any, strict: bool = True) -> None:
        """Lets atlas publish, and the sidecar receive it."""
        self.atlas.pull(self.sidecar)
        self.atlas.publish(*said, strict=strict)
        self.sidecar.pull(self.atlas)

    def round(self, **arguments: bool) -> Report:
        """Does one round in a new follower, which remembers nothing."""
        return Follower(self.sidecar, VO, **self.options).round(**arguments)

    def follow(self, *said: Any, **arguments: bool) -> dict[str, str]:
        """Publishes, and does all rounds. Returns the code of each misfit by its subject."""
        if said:
            self.publish(*said)
        self.report = self.round(**arguments)
        for _ in range(ROUNDS_MAX):
            if not self.report.has_more:
                return {misfit.subject: misfit.code.value for misfit in self.report.misfits}
            self.report = self.round()
        raise AssertionError(f"the follower does not end: {self.report.position}")

    # ---- Rucio's view

    def session(self) -> Any:
        return rucio_session.db_session(DatabaseOperationType.WRITE)

    def key(self, name: str, vo: str = VO) -> dict[str, Any]:
        scope, _, name = name.rpartition(":")
        return {"scope": InternalScope(scope or "atlas.open", vo=vo), "name": name}

    def state(self, name: str) -> str | None:
        with self.session() as session:
            row = session.get(models.OpenDataDid, tuple(self.key(name).values()))
            return row and row.state.name

    def entry(self, name: str) -> dict[str, Any]:
        with self.session() as session:
            return opendata.get_opendata_did(
                **self.key(name), include_files=False, include_metadata=True, session=session
            )

    def listed_to_anybody(self, name: str) -> list[str]:
        """Returns the files that Rucio's public route lists for a DID."""
        with self.session() as session, suppress(OpenDataDataIdentifierNotFound):
            entry = opendata.get_opendata_did(**self.key(name), state=OpenDataDIDState.PUBLIC, session=session)
            return sorted(file["name"] for file in entry["files"])
        return []

    def content(self, name: str) -> list[str]:
        with self.session() as session:
            return sorted(child["name"] for child in did.list_content(**self.key(name), session=session))

    def metadata(self, name: str, plugin: str = "DID_COLUMN") -> dict[str, Any]:
        with self.session() as session:
            return did.get_metadata(**self.key(name), plugin=plugin, session=session)

    def urls(self, name: str, all_states: bool = False) -> list[str]:
        with self.session() as session:
            listed = replica.list_replicas([self.key(name)], all_states=all_states, session=session)
            return sorted(url for file in listed for url in file["pfns"])

    def rows(self, *tables: Any) -> dict[str, set[str]]:
        """Returns the rows of some tables, or of all but `configs`."""
        chosen = [model.__table__ for model in tables] or models.BASE.metadata.sorted_tables
        with self.engine.connect() as connection:
            return {t.name: set(map(repr, connection.execute(select(t)))) for t in chosen if t.name != "configs"}

    @contextmanager
    def statements(self) -> Iterator[list[str]]:
        """Collects the SQL that Rucio's database gets."""
        sent: list[str] = []

        def note(_connection: Any, _cursor: Any, statement: str, *_: Any) -> None:
            sent.append(statement)

        event.listen(self.engine, "before_cursor_execute", note)
        try:
            yield sent
        finally:
            event.remove(self.engine, "before_cursor_execute", note)

    # ---- what local users do

    def add_copies(self, *names: str, size: int = 10) -> None:
        """Registers files at the site's own DISK."""
        with self.session() as session:
            new = [{**self.key(name), "bytes": size, "adler32": "00000001"} for name in names]
            disk = rse.get_rse_id("DISK", VO, session=session)
            replica.add_replicas(disk, new, InternalAccount("root", vo=VO), session=session)

    def add_rule(self, name: str) -> str:
        with self.session() as session:
            root = InternalAccount("root", vo=VO)
            return rule.add_rule(
                [self.key(name)], root, 1, "DISK", "DATASET", None, None, False, None, session=session
            )[0]

    def set_state(self, name: str, state: str) -> None:
        with self.session() as session:
            opendata.update_opendata_state(**self.key(name), state=OpenDataDIDState[state], session=session)

    def rse_id(self, name: str = "ATLAS_DISK") -> str:
        with self.session() as session:
            return session.scalar(select(models.RSE.id).where(models.RSE.rse == name, models.RSE.vo == VO))

    def end_rule(self, rule_id: str) -> None:
        with self.session() as session:
            rule.delete_rule(rule_id, purge_replicas=True, session=session)

    def run_daemons(self) -> list[str]:
        """Runs the judge and the reaper, and returns the names of the deleted files."""
        daemons.run(self, "judge-cleaner", "judge-evaluator")
        with patch.object(reaper, "DEFAULT_VO", VO):
            return [deleted.name for deleted in daemons.reaper(self)]

    def collect(self, name: str, did_type: str, *children: str) -> None:
        """Attaches to a collection, which is made if need be, and closes it."""
        with self.session() as session:
            key, root = self.key(name), InternalAccount("root", vo=VO)
            if session.get(models.DataIdentifier, tuple(key.values())) is None:
                did.add_did(**key, did_type=did_type, account=root, session=session)
            else:
                did.set_status(**key, open=True, session=session)
            did.attach_dids(**key, dids=list(map(self.key, children)), account=root, session=session)
            did.set_status(**key, open=False, session=session)

    def detach(self, parent: str, child: str) -> None:
        with self.session() as session:
            did.detach_dids(**self.key(parent), dids=[self.key(child)], session=session)

    def make_public(self, name: str) -> None:
        with self.session() as session:
            opendata.add_opendata_did(**self.key(name), session=session)
        self.set_state(name, "PUBLIC")


def sidecar_in(directory: Path, charter: nsync.Charter, key: SigningKey) -> Namespace:
    """Opens a sidecar in a file. One in memory could not be read beside its snapshot."""
    directory.mkdir(exist_ok=True)
    return Namespace.open(f"sqlite:///{directory}/followed.db", charter, key)


@contextmanager
def following(
    engine: Engine, monkeypatch: pytest.MonkeyPatch, directory: Path, sidecar_url: str = ""
) -> Iterator[FollowingSite]:
    """Yields a site on the emptied Rucio of `engine`. Atlas has shared its RSE. The sidecar is in
    `directory`, unless it has a URL."""
    empty(engine)
    monkeypatch.setattr(rucio_session, "_ENGINE", engine)
    monkeypatch.setattr(rucio_session, "_MAKER", sessionmaker(bind=engine))
    keys = {"atlas": SigningKey(bytes([1]) * 32), "ska": SigningKey(bytes([2]) * 32)}
    charter = nsync.trial_charter(keys)
    with ExitStack() as stack:
        atlas = stack.enter_context(Namespace.open("sqlite://", charter, keys["atlas"]))
        key = keys["ska"]
        sidecar = Namespace.open(sidecar_url, charter, key) if sidecar_url else sidecar_in(directory, charter, key)
        site = FollowingSite(engine, atlas, stack.enter_context(sidecar))
        site.publish(nsync.rse("DISK", "root://atlas.example.org:1094//open/"))
        yield site
