"""Sends requests to the user's own Rucio server, through a client of Rucio that has logged in."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from itertools import chain
from typing import Any, Optional
from urllib.parse import urljoin

from rucio.common.exception import RucioException

from nsync.client.reader.errors import ServerTooOld, WrongRequest, require_whole
from nsync.common.wording import printable
from nsync.core.charter.charter import organisation_of
from nsync.errors import ConfigError, ProtocolError
from nsync.rucio_access.host import release

INSTANCES = "Nsync-Instances"
WHOLE = "Nsync-Whole"
"""The header of a listing whose record is complete and has no parts."""


class _TooLong(WrongRequest, RucioException):  # type: ignore[misc]  # Rucio has no types
    """Reports a request that the web server in front of Rucio has refused for its length."""

    def __str__(self) -> str:
        return str(self.args[0])


class NoSuchPath(ConfigError):
    """Reports a server that has nsync, but lacks one path, such as Rucio's /opendata."""


class OwnServer:
    """Asks the server of a client. Errors are those of Rucio.

    Rucio's client has no public way to ask a path that it does not know. So this class calls two
    of its private methods, which `tools/assumptions.py` looks for in each release of Rucio.
    """

    def __init__(self, client: Any) -> None:
        self._client = client
        self.host: str = client.host

    def instances(self) -> list[dict[str, Any]]:
        """Lists the instances of the federation."""
        return list(self.ask("GET", f"{self.host}/nsync/instances").json())

    def pending(self, scope: str) -> list[dict[str, Any]]:
        """Lists the instances with `changes_pending` for a scope, or with "" for all scopes."""
        instances = list(self.ask("GET", f"{self.host}/nsync/instances", params={"scope": scope or "*"}).json())
        if any("cut_off" not in instance for instance in instances):
            raise ServerTooOld(self.host)
        return instances

    def organisation(self) -> Optional[str]:
        """Returns the organisation to which the server belongs."""
        return next((organisation_of(instance["name"]) for instance in self.instances() if instance["me"]), None)

    def about(
        self,
        scope: str,
        name: str,
        part: str,
        instance: Optional[str] = None,
        on_incomplete: Optional[Callable[[str], object]] = None,
        find_gaps: Callable[[], list[str]] = list,
    ) -> Found:
        """Asks for a part of a DID. Unless the server calls its record whole, the result of
        `find_gaps` raises DataIncomplete or goes to `on_incomplete`."""
        params = {"scope": scope, "name": name, "part": part or None, "instance": instance}
        found = Found(self._client, "did", params, on_incomplete)
        if found._first.headers.get(WHOLE) != "true":
            try:
                require_whole(find_gaps(), on_incomplete)
            except BaseException:
                found._first.close()  # nobody will read it
                raise
        return found

    def read(self, url: str, params: Optional[dict[str, Optional[str]]] = None) -> Any:
        """Returns the answer to a GET. A proxy that has lost its server answers 404 too, so a path
        is missing only if it is both before and after the server has answered another one."""
        if is_unrouted(answer := self.send("GET", url, params=params)):
            self.instances()
            if is_unrouted(answer := self.send("GET", url, params=params)):
                raise NoSuchPath(f"the server has no path {url.partition('?')[0]}; try again, or tell its operator")
        return self.checked(answer)

    def ask(self, method: str, url: str, **options: Any) -> Any:
        """Sends a request, and returns an answer that is no error."""
        return self.checked(self.send(method, url, **options))

    def send(self, method: str, url: str, **options: Any) -> Any:
        """Sends a request, and returns any answer."""
        return self._client._send_request(url, **options, **release.http_method(method))

    def checked(self, answer: Any) -> Any:
        """Returns an answer that is no error. Otherwise it raises Rucio's exception, or explains an
        answer that comes from the web server in front of Rucio."""
        if answer.status_code < 300:
            return answer
        is_too_long = answer.status_code in (414, 431) or (answer.status_code == 400 and "is too large" in answer.text)
        if answer.status_code == 413 and "ExceptionClass" not in answer.headers:
            raise _TooLong("the web server in front of Rucio refuses a request of this size; tell its operator")
        if is_too_long and "ExceptionClass" not in answer.headers:
            raise _TooLong("the request is too long for the server; use a shorter pattern or filter")
        if is_unrouted(answer):
            raise ConfigError(
                f"{self.host} has no nsync; its operator adds it with '[api] endpoints_add = nsync' in rucio.cfg"
            )
        error, text = self._client._get_exception(answer.headers, answer.status_code, answer.content)
        raise error(text)


class Found(Iterator[dict[str, Any]]):
    """Yields what was found, and asks for more when it is needed. The queries of `NsyncClient`
    return it."""

    def __init__(
        self,
        client: Any,
        path: str,
        params: dict[str, Optional[str]],
        on_incomplete: Optional[Callable[[str], object]] = None,
    ) -> None:
        self.instances: dict[str, dict[str, Any]] = {}
        """Tells for each instance how many seconds old its data are (`age_s`), or why it did not
        answer (`problem`)."""
        server = OwnServer(client)
        self._first = first = server.read(f"{server.host}/nsync/{path}", params)
        self._note(first)
        self._on_incomplete = on_incomplete
        self._lines = chain(lines_of(first), self._rest(server, first))

    def __repr__(self) -> str:
        return f"<Found at {sorted(self.instances)}, problems={self.problems}>"

    def __next__(self) -> dict[str, Any]:
        return next(self._lines)

    @property
    def problems(self) -> dict[str, str]:
        """Returns the instances that have not answered, with the reason. It is complete after the
        last line."""
        return {name: state["problem"] for name, state in self.instances.items() if "problem" in state}

    def _rest(self, server: OwnServer, answer: Any) -> Iterator[dict[str, Any]]:
        while "next" in answer.links:
            answer = server.read(urljoin(answer.url, answer.links["next"]["url"]))
            self._note(answer)
            yield from lines_of(answer)
        gaps = [printable(f"{name} did not answer: {problem}") for name, problem in self.problems.items()]
        require_whole(gaps, self._on_incomplete)

    def _note(self, answer: Any) -> None:
        if INSTANCES not in answer.headers:
            raise _not_of_rucio(answer)
        self.instances.update(json.loads(answer.headers[INSTANCES]))


def lines_of(answer: Any) -> Iterator[Any]:
    """Yields the values of a list. Raises ProtocolError for any other answer, such as an empty one
    of a proxy."""
    if not answer.headers.get("Content-Type", "").startswith("application/x-json-stream"):
        raise _not_of_rucio(answer)
    return map(json.loads, filter(None, answer.iter_lines()))


def is_unrouted(answer: Any) -> bool:
    """Tells whether an answer says that the server has no such path."""
    return answer.status_code == 404 and "ExceptionClass" not in answer.headers


def _not_of_rucio(answer: Any) -> ProtocolError:
    answer.close()
    return ProtocolError(
        f"{answer.url.partition('?')[0]} does not answer like a Rucio server; try again, or tell its operator"
    )
