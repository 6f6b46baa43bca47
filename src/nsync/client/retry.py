"""Lets a client of Rucio wait and ask again when the server says `Retry-After`.

Rucio's own client ends at a 429, and gives up after two seconds of 503.
"""

from __future__ import annotations

import random
from typing import Any, Optional

from requests import PreparedRequest, Session  # type: ignore[import-untyped]
from requests.adapters import HTTPAdapter  # type: ignore[import-untyped]
from rucio.client.baseclient import BaseClient
from urllib3.util.retry import Retry  # type: ignore[import-untyped]

from nsync.common import net
from nsync.common.net import HttpPolicy

TRIES_MAX = 20
"""Limits the repetitions of a request. A busy server asks for one second each time."""


class _RetryAfter(Retry):  # type: ignore[misc]  # urllib3 1 has no types
    """Repeats only what the server has refused with `Retry-After`, and so has not carried out."""

    def get_retry_after(self, response: Any) -> Optional[float]:
        """Returns a little more than the server asks for, so that not all clients come together."""
        return (net.retry_after_s(response.headers) or 0) + random.random()  # noqa: S311 - no secret

    def increment(self, method: Any = None, url: Any = None, response: Any = None, *args: Any, **more: Any) -> Any:
        """Counts a try. It is the last one unless the server has named a short wait."""
        wait_s = None if response is None else net.retry_after_s(response.headers)
        is_short = wait_s is not None and wait_s <= HttpPolicy.OWN_RUCIO.wait_s_max
        return Retry.increment(self if is_short else self.new(total=0), method, url, response, *args, **more)


class _RetryAdapter(HTTPAdapter):  # type: ignore[misc]  # requests has no types
    def __init__(self) -> None:
        super().__init__(max_retries=_RetryAfter(TRIES_MAX, read=False, allowed_methods=None, raise_on_status=False))

    def add_headers(self, request: PreparedRequest, **options: Any) -> None:
        """Tells the server that this is not the stock client, for which it would hold a thread."""
        request.headers["User-Agent"] = f"{request.headers.get('User-Agent', '')} {net.USER_AGENT}"

    def build_response(self, request: PreparedRequest, raw: Any) -> Any:
        """Makes an answer that is cut an error. urllib3 does that only since release 2."""
        raw.enforce_content_length = True
        return super().build_response(request, raw)


class Retrying:
    """Makes a client of Rucio honour `Retry-After`. Name it before Rucio's class."""

    @property
    def session(self) -> Session:
        """Returns the session of the client, which makes a new one at each login."""
        return self._session

    @session.setter
    def session(self, session: Session) -> None:
        for scheme in ("http://", "https://"):
            session.mount(scheme, _RetryAdapter())
        session.max_redirects = HttpPolicy.OWN_RUCIO.redirects_max
        self._session = session


class RetryingClient(Retrying, BaseClient):  # type: ignore[misc]  # Rucio has no types
    """Logs in as Rucio's configuration says, and has no verbs of its own."""
