"""Lets a path of nsync ask this Rucio server itself, within the same request and for the same user.

So each answer is the one that the user would get from Rucio's own path, with the same checks.
"""

from __future__ import annotations

import io
import json
import time
from typing import Any, Optional

import flask
from rucio.common.exception import InvalidObject

ANSWER_BYTES_MAX, ANSWER_S_MAX = 16 << 20, 5.0
"""Bound an answer about DIDs. 80 000 files fit. Rucio sends them in pieces, so what is too long is
never in memory."""


def ask_rucio(path: str, body: Optional[Any] = None, **changes: Any) -> flask.Response:
    """Returns the whole answer of `path` to a GET, or to a POST of the JSON `body`.

    `changes` are values of the WSGI environment that differ from those of the present request.
    Raises InvalidObject if the answer is too long.
    """
    sent = b"" if body is None else json.dumps(body).encode()
    environ = {
        **flask.request.environ,
        "REQUEST_METHOD": "GET" if body is None else "POST",
        "PATH_INFO": path.encode().decode("latin-1"),  # as WSGI wants it
        "RAW_URI": path,
        "wsgi.input": io.BytesIO(sent),
        "CONTENT_LENGTH": str(len(sent)),
        "HTTP_ACCEPT": "*/*",
        **changes,
    }
    for key in [key for key in environ if key.startswith(("flask.", "werkzeug."))]:
        del environ[key]  # they belong to the outer request
    app = flask.current_app
    with app.app_context(), app.request_context(environ):
        answer: flask.Response = app.full_dispatch_request()
        raw, until_s = bytearray(), time.monotonic() + ANSWER_S_MAX
        for piece in answer.iter_encoded():
            raw += piece
            if len(raw) > ANSWER_BYTES_MAX or time.monotonic() > until_s:
                answer.close()
                raise InvalidObject("the result is too large for one response; use the command 'rucio'")
        answer.set_data(bytes(raw))
    return answer
