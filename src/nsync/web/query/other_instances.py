"""Asks the Rucio servers of other instances, for a user of this one.

All of them are asked at the same time. Whatever one of them does, the others' answers are there
after `ANSWER_S_MAX`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine, Mapping
from typing import Any, NamedTuple, Optional, TypeVar, Union

import aiohttp
from yarl import URL

from nsync.transport.http.client import connection_problem
from nsync.web.inner import ANSWER_BYTES_MAX
from nsync.web.query.replies import Reply, read_lines

ANSWER_S_MAX = 4.0
"""How long an answer may take, from the connection to its last byte."""
LINES_MAX = 100_000
PROBLEM_CHARS_MAX = 200

Raw = tuple[bytes, bool]
"""An answer as it came, and whether more DIDs follow."""
_T = TypeVar("_T")


class Told(NamedTuple):
    """Holds a header of another instance's answer, or why there is no answer."""

    value: str = ""
    problem: Optional[str] = None


class Question(NamedTuple):
    """Holds a URL of another instance, and the user's token for it."""

    url: str
    token: str


def ask(questions: Mapping[str, Question]) -> dict[str, Reply]:
    """Returns the answer of each instance."""
    answers = _run(_ask_all(questions))
    return {name: one if isinstance(one, Reply) else _read(*one) for name, one in answers.items()}


def ask_header(url: str, name: str) -> Told:
    """Returns a header of the answer to a GET without a token. Its value is empty if it is
    missing."""
    return _run(_ask_header(url, name))


def _run(asking: Coroutine[Any, Any, _T]) -> _T:
    loop = asyncio.new_event_loop()
    try:
        return loop.run_until_complete(asking)
    finally:
        loop.close()  # unlike asyncio.run, it does not wait for a name server that hangs


def _read(raw: bytes, has_more: bool) -> Reply:
    """Reads an answer when all have come, because a long one would delay the others."""
    if raw.count(b"\n") > LINES_MAX:
        return Reply(problem=f"its answer has more than {LINES_MAX} lines")
    try:
        return Reply(read_lines(raw), has_more=has_more)
    except (ValueError, RecursionError) as error:
        return Reply(problem=f"its answer cannot be read: {str(error)[:PROBLEM_CHARS_MAX]}")


def _session() -> aiohttp.ClientSession:
    return aiohttp.ClientSession(
        cookie_jar=aiohttp.DummyCookieJar(),
        auto_decompress=False,  # a short answer could become a very long one
        timeout=aiohttp.ClientTimeout(total=ANSWER_S_MAX),
    )


async def _ask_header(url: str, name: str) -> Told:
    try:
        async with _session() as http, http.get(url, allow_redirects=False) as response:
            if response.status != 200:
                return Told(problem=f"HTTP {response.status}")
            return Told(response.headers.get(name, ""))
    except (asyncio.TimeoutError, aiohttp.ClientError, OSError) as error:
        return Told(problem=_problem(error))


async def _ask_all(questions: Mapping[str, Question]) -> dict[str, Union[Reply, Raw]]:
    async with _session() as http:
        answers = await asyncio.gather(*(_ask(http, question) for question in questions.values()))
    return dict(zip(questions, answers))


async def _ask(http: aiohttp.ClientSession, question: Question) -> Union[Reply, Raw]:
    headers = {"X-Rucio-Auth-Token": question.token, "Accept-Encoding": "identity"}
    try:
        async with http.get(URL(question.url, encoded=True), headers=headers, allow_redirects=False) as response:
            if response.status == 404 and "ExceptionClass" in response.headers:
                return Reply(is_absent=True)
            if response.status != 200:
                said = response.headers.get("ExceptionMessage", response.reason or "")[:PROBLEM_CHARS_MAX]
                return Reply(problem=f"HTTP {response.status}: {said}")
            raw = bytearray()
            async for chunk in response.content.iter_chunked(1 << 16):
                raw += chunk
                if len(raw) > ANSWER_BYTES_MAX:
                    return Reply(problem=f"its answer has more than {ANSWER_BYTES_MAX >> 20} MiB; ask it with 'rucio'")
            return bytes(raw), "next" in response.links
    except (asyncio.TimeoutError, aiohttp.ClientError, OSError) as error:
        return Reply(problem=_problem(error))


def _problem(error: Exception) -> str:
    if isinstance(error, asyncio.TimeoutError):
        return f"no answer in {ANSWER_S_MAX:.0f} s"
    return f"its Rucio server cannot be reached: {connection_problem(error)[:PROBLEM_CHARS_MAX]}"
