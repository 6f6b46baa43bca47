"""Puts checks before functions of Rucio's core, while its server answers a request.

Rucio's permission checks do not name all that a request changes or signs, and some routes ask for
no permission. The functions that do the work get exactly that, and the session.
"""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable, Collection
from functools import partial, wraps
from types import ModuleType
from typing import Any

import flask
from rucio.common.exception import AccessDenied

Wrapper = Callable[[Callable[..., Any], dict[str, Any]], Any]
"""Gets Rucio's function and its arguments by name, and returns the result."""

_MARK = "_nsync_wrapper"


def wrap(
    module: ModuleType, name: str, wrapper: Wrapper, everywhere: bool = True, optional: Collection[str] = ()
) -> None:
    """Lets `wrapper` get the calls of a function during requests. With `everywhere`, that includes
    the calls by modules which have imported its name. A function can have several wrappers, and a
    second call with the same one changes nothing.

    `optional` are the arguments that the wrapper reads only if a call has them. Raises TypeError if
    the function lacks one, since the wrapper would then never see it.
    """
    original, step = getattr(module, name), wrapper.func if isinstance(wrapper, partial) else wrapper
    if step in (steps := getattr(original, _MARK, ())):
        return
    positional = list(inspect.signature(original).parameters)
    if missing := set(optional).difference(positional):
        raise TypeError(f"{module.__name__}.{name} lacks the arguments {sorted(missing)}")

    @wraps(original)
    def wrapped(*args: Any, **kwargs: Any) -> Any:
        if not flask.has_request_context():
            return original(*args, **kwargs)
        return wrapper(original, {**dict(zip(positional, args)), **kwargs})

    setattr(wrapped, _MARK, (*steps, step))
    loaded = [user for path, user in list(sys.modules.items()) if path.startswith(("rucio.", "nsync.web."))]
    for user in loaded if everywhere else [module]:
        if vars(user).get(name) is original:
            setattr(user, name, wrapped)


def refusal(text: str) -> AccessDenied:
    """Returns the error with which a wrapper ends the request."""
    flask.g.nsync_is_refused = True
    return AccessDenied(text)


def with_status(response: flask.Response) -> flask.Response:
    """Gives a refusal its status. Rucio's views that expect none answer 400 or 500."""
    if flask.g.get("nsync_is_refused"):
        response.status_code = 403
    return response
