"""Acts within one Rucio, whose rucio.cfg is RUCIO_CONFIG: `python -m tests.support.follower.agent`.

Each line of its input names a function of this module with its arguments, in JSON. It answers with
a line. Rucio is imported only once, and may be of another release than that of the tests.
"""

from __future__ import annotations

import json
import logging
import os
import signal
import sys
import threading
import traceback
from itertools import count
from typing import Any

from rucio.client import Client
from rucio.common.config import config_get
from rucio.common.exception import DataIdentifierNotFound
from rucio.common.types import InternalAccount
from rucio.core.heartbeat import list_heartbeats
from rucio.core.identity import add_account_identity
from rucio.core.vo import add_vo
from rucio.db.sqla import session, util
from rucio.db.sqla.constants import DatabaseOperationType, IdentityType
from werkzeug.serving import make_server

COLUMNS = (
    *("did_type", "is_open", "bytes", "length", "adler32", "md5", "guid", "events", "monotonic", "hidden", "obsolete"),
    *("project", "datatype", "run_number", "campaign", "transient"),
)
_client: list[Client] = []


def build(*vos: str) -> None:
    """Makes Rucio's tables and these VOs."""
    util.build_database()
    util.create_base_vo()
    util.create_root_account()
    for vo in vos:
        with session.db_session(DatabaseOperationType.WRITE) as transaction:
            add_vo(vo, vo, "root@example.org", session=transaction)


def serve(port: int) -> None:
    """Starts Rucio's own server, and lets the client of rucio.cfg log in as root."""
    from rucio.web.rest.flaskapi.v1.main import application

    root = InternalAccount("root", vo=config_get("client", "vo", raise_exception=False, default="def"))
    with session.db_session(DatabaseOperationType.WRITE) as transaction:
        user, password = config_get("client", "username"), config_get("client", "password")
        add_account_identity(user, IdentityType.USERPASS, root, "a@example.org", password=password, session=transaction)
    logging.getLogger("werkzeug").setLevel(logging.ERROR)
    threading.Thread(
        target=make_server("127.0.0.1", port, application, threaded=True).serve_forever, daemon=True
    ).start()
    _client.append(Client())


def call(method: str, arguments: list[Any], keywords: dict[str, Any]) -> Any:
    """Calls a method of Rucio's client."""
    result = getattr(_client[0], method)(*arguments, **keywords)
    return list(result) if hasattr(result, "__next__") else result


def listed(dids: list[str]) -> dict[str, Any]:
    """Returns what Rucio's client lists of the public data, and of `dids`."""
    client, shown = _client[0], {}
    for entry in client.list_opendata_dids(state="PUBLIC")["dids"]:
        public = client.get_opendata_did(scope=entry["scope"], name=entry["name"], include_metadata=True)
        shown[f"public {entry['scope']}:{entry['name']}"] = {
            key: public.get(key) for key in ("doi", "meta", "record_id")
        }
    for did in dids:
        scope, name = did.split(":")
        try:
            row = client.get_metadata(scope, name)
        except DataIdentifierNotFound:
            continue
        shown[did] = {column: row[column] for column in COLUMNS}
        if row["is_open"]:  # Rucio computes these at a close; until then they depend on the history
            shown[did].update(dict.fromkeys(("length", "bytes", "events")))
        shown[did]["json"] = client.get_metadata(scope, name, plugin="JSON")
        if row["did_type"] == "FILE":
            files = client.list_replicas([{"scope": scope, "name": name}], all_states=False)
            shown[did]["urls"] = sorted(url for file in files for url in file["pfns"])
            content = client.list_archive_content(scope, name)
        else:
            content = client.list_content(scope, name)
        shown[did]["content"] = sorted(f"{child['scope']}:{child['name']}" for child in content)
    return shown


def follow(bulk: int, kill_at_commit: int = 0) -> int:
    """Runs `rucio-nsync-follow --run-once` in a new process, and returns its exit code. It can be
    killed just before one of its commits."""
    from sqlalchemy import event

    from nsync.cli.main import follow_daemon
    from nsync.follower import daemon  # noqa: F401 - so that each child has it

    if (child := os.fork()) != 0:
        return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
    session.get_engine().dispose(close=False)
    commits = count(1)
    kill = lambda _: next(commits) == kill_at_commit and os.kill(os.getpid(), signal.SIGKILL)  # noqa: E731
    event.listen(session.get_engine(), "commit", kill)
    sys.argv[1:] = ["--run-once", "--bulk", str(bulk)]
    try:
        follow_daemon()
    except SystemExit as end:
        sys.stdout.flush()
        os._exit(int(end.code or 0))
    except BaseException:
        traceback.print_exc()
    os._exit(99)


def heartbeats() -> list[str]:
    """Returns the daemons that Rucio takes for alive."""
    return [beat["readable"] for beat in list_heartbeats()]


def daemons(*names: str) -> None:
    """Runs one round of some of Rucio's own daemons."""
    from nsync.testbed.programs.rounds import ROUNDS

    for name in names:
        ROUNDS[name]()


def main() -> None:
    answers = os.fdopen(os.dup(1), "w")
    os.dup2(2, 1)  # Rucio prints
    for line in sys.stdin:
        name, *arguments = json.loads(line)
        print(json.dumps(globals()[name](*arguments), default=str), file=answers, flush=True)


if __name__ == "__main__":
    main()
