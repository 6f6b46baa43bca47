"""Sends requests to another Rucio, from several threads: with a token, within limits, and again
after an error that may pass. No redirection is followed, since the token would go along."""

from __future__ import annotations

import json
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from functools import partial
from queue import LifoQueue
from typing import Any, NamedTuple, Optional, TypeVar

import requests  # type: ignore[import-untyped]

from nsync.client.tls_adapter import TlsAdapter
from nsync.common import net
from nsync.common.net import HttpPolicy
from nsync.errors import ConfigError, NsyncError
from nsync.importing.remote.login import SourceLogin, secret_in

PAUSES_S = (0.2, 1.0, 3.0)
"""The pause before each repetition of a call. What lasts longer waits for the next round."""
CONNECT_S_MAX = 20
"""Limits the time to open a connection. A host that takes longer is down."""
LINE_BYTES_MAX = 16 << 20
"""Limits a line of a stream, which describes one DID."""
DOCUMENT_BYTES_MAX = 128 << 20
"""Limits any other answer. The longest lists all open data, at some 200 bytes each."""
MESSAGE_CHARS_MAX = 600
"""Limits what is quoted of a source's error. A DID fits in."""

_POSTS = ("/dids/bulkmeta", "/dids/bulkfiles", "/replicas/list", "/locks/bulk_locks_for_dids")
"""Lists the only paths that get another method than GET. They only read."""
_POLICY = HttpPolicy.IMPORT_SOURCE

T = TypeVar("T")


class SourceError(NsyncError):
    """Reports that a source has not answered a question. It says nothing about the data there."""


class UnsureAnswer(SourceError):
    """Reports an answer that is cut, late, or at odds with another. Asking again may help."""


class SourceRefusal(SourceError):
    """Reports a status that would be the same again. `kind` is the class of Rucio's exception; it
    is empty if the answer is not Rucio's own."""

    def __init__(self, text: str, status: int, kind: str, message: str) -> None:
        super().__init__(text)
        self.status, self.kind, self.message = status, kind, message


class SourceUnreachable(NsyncError):
    """Reports a source that cannot be reached at all. The round ends."""


class RequestLimits(NamedTuple):
    """Limits the load on a source."""

    parallel: int = 4
    per_s: Optional[float] = None
    silence_s: float = 300.0


class SourceConnection:
    """Holds the token and the open connections for one source."""

    def __init__(self, url: str, login: SourceLogin, limits: RequestLimits) -> None:
        self.url, self.login, self.limits = url, login, limits
        self.requests = 0
        self.stopped = threading.Event()
        """Ends all requests when it is set."""
        self._sessions = [requests.Session() for _ in range(limits.parallel)]
        self._free: LifoQueue[requests.Session] = LifoQueue()
        for session in self._sessions:
            session.headers["User-Agent"] = net.USER_AGENT
            if login.grid_ca is not None:
                session.mount("https://", TlsAdapter(partial(net.trusting, login.grid_ca)))
            self._free.put(session)
        self._token: Optional[str] = None
        self._login_lock, self._turn_lock = threading.Lock(), threading.Lock()
        self._turn_s = 0.0

    def close(self) -> None:
        """Closes the connections. Later requests open new ones."""
        for session in self._sessions:
            session.close()

    def patiently(self, call: Callable[[], T]) -> T:
        """Returns the result of `call`, which is repeated while its answers are unsure."""
        for pause_s in PAUSES_S:
            try:
                return call()
            except UnsureAnswer:
                self._sleep(pause_s)
        try:
            return call()
        except UnsureAnswer as error:
            raise SourceError(str(error)) from error

    def document(self, path: str, query: Optional[Mapping[str, str]] = None, keys: str = "") -> Any:
        """Returns an answer that is one JSON value, with these keys. A part cannot be parsed."""

        def ask() -> Any:
            with self._answer(path, query, None, "application/json") as response:
                return _parsed(_body(response, DOCUMENT_BYTES_MAX), path, set(keys.split()))

        return self.patiently(ask)

    def lines(
        self, path: str, query: Optional[Mapping[str, str]] = None, body: Any = None, keys: str = ""
    ) -> Iterator[Any]:
        """Yields the values of a stream, once. The caller must prove that they are all, and must
        send no request before it has taken them."""
        with self._answer(path, query, body, "application/x-json-stream") as response:
            rest, needed = b"", set(keys.split())
            for piece in response.iter_content(net.CHUNK_BYTES):
                *whole, rest = (rest + piece).split(b"\n")
                if len(rest) > LINE_BYTES_MAX:
                    raise SourceError(f"{path} has sent a line of more than {LINE_BYTES_MAX} bytes")
                self._sleep(0)
                yield from (_parsed(line, path, needed) for line in whole if line)
            if rest:
                raise UnsureAnswer(f"the answer to {path} ends within a line")

    @contextmanager
    def _answer(self, path: str, query: Any, body: Any, accept: str) -> Iterator[requests.Response]:
        """Provides a response with the status 200, on a session that no other thread uses
        meanwhile. After a 401 it logs in again, once."""
        assert body is None or path in _POSTS, "nothing is written at a source"
        session, refused = self._free.get(), None
        try:
            for is_last in (False, True):
                token = self._fresh_token(session, refused)
                headers = {"Accept": accept, "X-Rucio-Auth-Token": token}
                with self._send(session, self.url + path, headers, params=query, json=body) as response:
                    if response.status_code == 200:
                        yield response
                        return
                    if response.status_code != 401 or is_last:
                        raise self._error(response, path)
                refused = token
        except requests.RequestException as error:
            text = f"incomplete answer to {path}: {net.cause_text(error)}"
            if isinstance(error, requests.exceptions.SSLError):
                text += "; if the source has its own CA, give --ca, or set X509_CERT_DIR"
            raise UnsureAnswer(text) from error
        finally:
            self._free.put(session)

    def _send(self, session: requests.Session, url: str, headers: dict[str, Any], **more: Any) -> requests.Response:
        """Sends one request, when the limit of requests per second allows it."""
        with self._turn_lock:
            now_s = time.monotonic()
            send_at_s = max(self._turn_s, now_s)
            self._turn_s = send_at_s + (1 / self.limits.per_s if self.limits.per_s else 0)
            self.requests += 1
        self._sleep(send_at_s - now_s)
        login = self.login
        return session.request(
            "GET" if more.get("json") is None else "POST",
            url,
            headers={**headers, "X-Rucio-VO": login.vo, "X-Rucio-Account": login.account},
            cert=None if login.cert is None else (str(login.cert), str(login.key or login.cert)),
            verify=True if login.ca is None else str(login.ca),
            timeout=(min(CONNECT_S_MAX, self.limits.silence_s), self.limits.silence_s),
            stream=True,
            allow_redirects=_POLICY.follows_redirects,
            proxies=net.requests_proxies(_POLICY, url),
            **more,
        )

    def _sleep(self, seconds: float) -> None:
        """Waits, and raises SourceUnreachable as soon as the import is stopped."""
        if self.stopped.wait(seconds):
            raise SourceUnreachable("the import was stopped")

    def _fresh_token(self, session: requests.Session, refused: Optional[str]) -> str:
        """Returns the token. It gets a new one only if the current one is the `refused` one, so
        threads that were refused together log in once."""
        with self._login_lock:
            if self._token is None or self._token == refused:
                self._token = None
                self._token = secret_in(self.login.token_file) if self.login.token_file else self._log_in(session)
            if not self._token.isascii():
                raise ConfigError(f"{self.login.token_file} contains no token; write only the token into it")
            return self._token

    def _log_in(self, session: requests.Session) -> str:
        """Returns a new token. Raises UnsureAnswer if another try may help, and otherwise
        ConfigError."""
        login, headers = self.login, dict[str, Any]({"X-Rucio-AppID": "nsync"})
        if login.user is not None:
            password = secret_in(login.password_file) if login.password_file else str(login.password)
            headers |= {"X-Rucio-Username": _header(login.user), "X-Rucio-Password": _header(password)}
        url = f"{(login.auth_url or self.url).rstrip('/')}/auth/{'x509' if login.user is None else 'userpass'}"
        with self._send(session, url, headers) as response:
            if response.status_code == 200 and response.headers.get("X-Rucio-Auth-Token"):
                return str(response.headers["X-Rucio-Auth-Token"])
            if response.status_code == 206:
                raise ConfigError(f"this identity has several accounts at {self.url}; choose one with --account")
            error = self._error(response, url)
        if isinstance(error, UnsureAnswer):
            raise error
        raise ConfigError(f"the login has failed: {error}; check the credentials, --account, --vo and --auth-url")

    def _error(self, response: requests.Response, path: str) -> NsyncError:
        """Returns the error for a status other than 200. If the source asks for a pause, all later
        requests wait for it."""
        status, kind, message = response.status_code, "", response.headers.get("Location", response.reason)
        with suppress(SourceError, ValueError, KeyError, TypeError):
            body = json.loads(_body(response, net.CHUNK_BYTES))
            kind, message = str(body["ExceptionClass"]), str(body["ExceptionMessage"])
        text = " ".join(f"{path} answers {status} {kind} {message}"[:MESSAGE_CHARS_MAX].split())
        if status == 401 and self.login.token_file and kind != "AccessDenied":
            return ConfigError(f"{self.url} refuses the token in {self.login.token_file}; write a new one there")
        if (wait_s := net.retry_after_s(response.headers)) is not None:
            with self._turn_lock:
                self._turn_s = max(self._turn_s, time.monotonic() + min(wait_s, _POLICY.wait_s_max))
        may_pass = status >= 500 or status in (408, 429) or (status == 401 and path.startswith("/"))
        is_name = kind == "InvalidObject"  # some views answer a name against their schema with 500
        return UnsureAnswer(text) if may_pass and not is_name else SourceRefusal(text, status, kind, message)


def _header(text: str) -> bytes:
    """Returns the bytes that Rucio's client would send."""
    try:
        raw = text.encode("latin-1")
    except UnicodeError:
        raw = b""
    if not raw or not text.isprintable() or text != text.strip():
        raise ConfigError("the user or the password has a character that Rucio's login does not accept; type it again")
    return raw


def _body(response: requests.Response, bytes_max: int) -> bytearray:
    try:
        return net.read_body(response.iter_content(net.CHUNK_BYTES), bytes_max)
    except net.AnswerRefused as error:
        raise SourceError(f"{response.url} {error}") from None


def _parsed(text: bytes | bytearray, path: str, keys: set[str]) -> Any:
    try:
        value = json.loads(text)
    except (ValueError, RecursionError) as error:
        raise UnsureAnswer(
            f"the source's answer to {path} is cut off or no JSON; check the source and any proxy"
        ) from error
    if keys and not (isinstance(value, dict) and value.keys() >= keys):
        raise UnsureAnswer(f"the answer to {path} is not Rucio's: it should have {', '.join(sorted(keys))}")
    return value
