"""Fills the templates. Jinja escapes each value, and no template marks one as safe."""

from __future__ import annotations

import base64
import hashlib
from importlib.resources import files
from typing import Any
from urllib.parse import urlencode

import flask
import jinja2
from markupsafe import Markup

from nsync.common import wording
from nsync.records import doi, formulas
from nsync.rucio_bridge.copies.reasons import REASONS
from nsync.web.public.addresses import page_link

_STYLE = files("nsync.web.public.pages").joinpath("style.css").read_text(encoding="utf-8")
"""The style. It is in each page, so that a page costs a reader one request."""
_SCRIPT = 'addEventListener("pageshow", (event) => event.persisted && location.reload())'
"""Loads a page again that Back has taken from memory. Some browsers keep it despite `no-store`."""


def _hash_of(text: str) -> str:
    return f"'sha256-{base64.b64encode(hashlib.sha256(text.encode()).digest()).decode()}'"


HEADERS = {
    "Content-Security-Policy": f"default-src 'none'; style-src {_hash_of(_STYLE)}; script-src {_hash_of(_SCRIPT)};"
    " img-src data:; form-action 'self'; base-uri 'none'; frame-ancestors 'none'",
    "Referrer-Policy": "no-referrer",
    "Cache-Control": "no-store",  # Back shows a stored copy of any age, also of a retracted record
}
"""Forbids other scripts, and loading anything. The page has the origin of Rucio's server."""


def search_link(**args: Any) -> str:
    """Returns the link to a search. Links are relative, so they hold below any prefix."""
    return f"./?{urlencode({key: value for key, value in args.items() if value}, doseq=True)}".rstrip("?")


def grouped(count: int) -> str:
    """Writes a number with its digits in groups of three."""
    return f"{count:,}".replace(",", "\u202f")


def _counted(count: int, noun: str) -> str:
    return f"{grouped(count)} {noun}{'' if count == 1 else 's'}"


_TEMPLATES = jinja2.Environment(
    loader=jinja2.PackageLoader("nsync.web.public.pages", "templates"),
    autoescape=True,
    undefined=jinja2.StrictUndefined,
    trim_blocks=True,
    lstrip_blocks=True,
    auto_reload=False,
)
_TEMPLATES.filters.update(size=wording.size, number=grouped, counted=_counted, doi_url=doi.url, pieces=formulas.split)
_TEMPLATES.globals.update(reasons=REASONS, script=Markup(_SCRIPT))  # noqa: S704 - a constant
_TEMPLATES.globals.update(search_link=search_link, page_link=page_link, style=Markup(_STYLE))  # noqa: S704 - our file


def render(template: str, status: int = 200, /, **values: Any) -> flask.Response:
    """Returns a page."""
    text = _TEMPLATES.get_template(template).render(values)
    return flask.Response(text.encode(errors="replace"), status, HEADERS, content_type="text/html; charset=utf-8")
