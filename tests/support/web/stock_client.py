"""Runs Rucio's own command line in the process of a test, as a local user and as a guest."""

from __future__ import annotations

import logging
import os
import re
import shlex
import signal
import sys
import warnings
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from datetime import datetime, timedelta
from itertools import count
from pathlib import Path
from typing import Any, NamedTuple

import click
import flask
import pytest
from click.testing import CliRunner
from dogpile.cache import make_region
from rucio import rse as rse_package
from rucio.client.rseclient import RSEClient
from rucio.common.config import get_config
from rucio.common.types import InternalAccount
from rucio.core import replica_sorter
from rucio.core.account_limit import set_local_account_limit
from rucio.core.rse import get_rse_id
from rucio.db.sqla import models
from rucio.rse import rsemanager
from rucio.rse.protocols import protocol

from tests.support.databases.instances import ROOT, Instance, everything
from tests.support.web.guest_server import application, ask, guest_token, listening, serving

OLD_CLICK = "'BaseCommand' is deprecated"
with warnings.catch_warnings():
    warnings.filterwarnings("ignore", OLD_CLICK)
    from rucio.cli import command

LOCAL = "root"
_LOCAL_TOKEN = "root-ddmlab-unknown-0123456789abcdef"
_LOCATION = {"ip": "127.0.0.1", "fqdn": "localhost", "site": "ROAMING", "latitude": None, "longitude": None}
_LOCATING = ("cli.replica", "cli.bin_legacy.rucio", "client.uploadclient", "client.downloadclient")


def _commands() -> Iterator[tuple[str, click.Command]]:
    """Yields each command and group of `rucio` with its name, also those that are off by default.
    The name of `rucio` itself is empty."""

    def below(name: str, found: click.Command) -> Iterator[tuple[str, click.Command]]:
        yield name, found
        for word, inner in getattr(found, "commands", {}).items():
            yield from below(f"{name} {word}".strip(), inner)

    yield from below("", command.main)
    for word in command.LazyGroup.COMMAND_MAP:
        yield from below(word, command.main._lazy_load(word))


with warnings.catch_warnings():
    warnings.filterwarnings("ignore", OLD_CLICK)
    COMMANDS = dict(_commands())  # now, since these imports drop the configuration that a test has changed


class Outcome(NamedTuple):
    """Holds what one command has done."""

    code: int
    printed: str
    errors: list[str]
    """What the client has logged as an error. After some it still ends with 0."""
    refusals: list[str]
    """The texts of the server's answers with status 403. The client hides some."""


class StockClient:
    """Runs commands against the server of `atlas`, each in the folder of its user."""

    def __init__(self, atlas: Instance, directory: Path, patch: pytest.MonkeyPatch) -> None:
        self.atlas, self.directory, self.patch = atlas, directory, patch
        self.numbers = count(100)
        self._errors: list[str] = []
        self._refusals: list[str] = []

    def run(self, user: str, line: str, folder: Path) -> Outcome:
        """Runs `rucio LINE` as LOCAL, or as a user of the instance `user`."""
        token = self.directory / "token"
        token.write_text(_LOCAL_TOKEN if user == LOCAL else guest_token(user, "atlas"))
        self.patch.setitem(get_config()["client"], "account", account_of(user))
        self.patch.setitem(get_config()["client"], "auth_token_file_path", str(token))
        self._errors, self._refusals = [], []
        with pytest.MonkeyPatch.context() as patch:
            patch.chdir(folder)
            patch.setattr(sys, "argv", ["rucio", *shlex.split(line)])  # the client tells the server its command
            done = CliRunner().invoke(command.main, sys.argv[1:], catch_exceptions=False)
        return Outcome(done.exit_code, done.stdout, self._errors, self._refusals)

    def set_quota(self, user: str, rse: str) -> None:
        with self.atlas.session() as session:
            id_ = get_rse_id(rse, session=session)
            set_local_account_limit(InternalAccount(account_of(user)), id_, 10**9, session=session)

    def written(self) -> tuple[Any, Any]:
        """Returns all that a refused command must leave as it is: rows, and files on storage."""
        return {**everything(self.atlas), "tokens": []}, files_in(self.directory / "storage")

    def _note_answer(self, _: Any, response: flask.Response) -> None:
        if response.status_code == 403:
            self._refusals.append(response.get_json(force=True)["ExceptionMessage"])

    def _note_record(self, record: logging.LogRecord) -> bool:
        if record.levelno >= logging.ERROR:
            self._errors.append(record.getMessage())
        return False


def account_of(user: str) -> str:
    return user if user == LOCAL else f"guest-{user}"


def files_in(folder: Path) -> dict[str, str]:
    """Returns the text of each file below a folder, and the target of each link."""
    return {
        str(path.relative_to(folder)): os.readlink(path) if path.is_symlink() else path.read_text(errors="replace")
        for path in folder.rglob("*")
        if not path.is_dir()
    }


def without_accidents(text: str) -> str:
    """Returns a text without what differs between two runs, such as ids and times."""
    text = re.sub(r"[0-9a-f]{32}", "ID", text)
    text = re.sub(r"\d{4}-\d\d-\d\d[ T]\d\d:\d\d:\d\d(\.\d+)?", "TIME", text)
    text = re.sub(r"(?m)\.0$", "", text)  # PostgreSQL's sums reach Rucio's client as floats
    text = re.sub(r", 'request_cache_hit[^}]*", "", text)
    text = re.sub(r"(?<='extensions': \[)[^\]]*", lambda found: ", ".join(sorted(found[0].split(", "))), text)
    return re.sub(r" +", " ", re.sub(r"-{2,}", "-", text))


@contextmanager
def running(atlas: Instance, directory: Path, guests: tuple[str, ...]) -> Iterator[StockClient]:
    """Starts the server of `atlas`, and makes the accounts of the instances `guests`."""
    with ExitStack() as stack:
        patch = stack.enter_context(pytest.MonkeyPatch.context())
        stock = StockClient(atlas, directory, patch)
        server = stack.enter_context(serving(atlas))
        url = stack.enter_context(listening())
        for home in guests:
            ask(server, guest_token(home, "atlas"), "GET", "/ping")
        with atlas.session() as session:
            session.add(models.Token(token=_LOCAL_TOKEN, account=ROOT, expired_at=datetime.now() + timedelta(days=2)))
        patch.setattr("rucio.common.config.clean_cached_config", lambda: None)  # each command would read the file anew
        for option, value in {"rucio_host": url, "auth_host": url, "auth_type": "userpass"}.items():
            patch.setitem(get_config()["client"], option, value)
        _separate_client_from_server(patch)
        _keep_to_this_process(patch)
        patch.setattr(command.main, "lazy_subcommands", set(command.LazyGroup.COMMAND_MAP))
        patch.setattr(logging.getLogger("user"), "filters", [stock._note_record])
        stack.enter_context(flask.request_finished.connected_to(stock._note_answer, application()))
        stack.callback(signal.signal, signal.SIGINT, signal.getsignal(signal.SIGINT))  # the client sets its own
        yield stock


def _separate_client_from_server(patch: pytest.MonkeyPatch) -> None:
    """Lets the client ask the server about RSEs. In the process of a server it would read the
    database."""
    of_server = getattr(rsemanager, "__request_rse_info")

    def settings(*arguments: Any, **options: Any) -> Any:
        is_server = flask.has_request_context() or options.get("rse_id") is not None
        return (of_server if is_server else rse_package.get_rse_client)(*arguments, **options)

    patch.setattr(rsemanager, "__request_rse_info", settings)
    patch.setattr(rsemanager, "RSE_REGION", make_region().configure("dogpile.cache.null"))
    patch.setattr(rsemanager, "CLIENT_MODE", True)
    patch.setattr(protocol, "RSEClient", RSEClient, raising=False)


def _keep_to_this_process(patch: pytest.MonkeyPatch) -> None:
    """Keeps the client from looking for its public address and from finding other programs, and
    the server from printing into the client's output."""
    for module in _LOCATING:
        patch.setattr(f"rucio.{module}.detect_client_location", lambda: dict(_LOCATION))
    patch.setattr("rucio.client.downloadclient.DownloadClient._start_aria2c_rpc", _no_aria)
    patch.setattr(replica_sorter, "print", lambda *_: None, raising=False)
    patch.setenv("NO_PROXY", "127.0.0.1")


def _no_aria(*_: Any) -> None:
    raise NotImplementedError("aria2c is not started")
