"""Shows open data to people: a search, and a page for each record (docs/user/public_page.md).

The server renders all of it, and the pages have no script. They edit nothing.

search      finds what a person has typed
record      collects what the page of a record shows
texts       collects its texts, and resolves their links
facts       collects the short facts beside them
file_table  chooses the files that it shows
file_list   lists its files for curl, wget and xrdcp
snippets    writes the commands of the client, and lines of Python
sitemap     lists the pages of all records
rendering   fills the templates, and tells the browser to load nothing else
"""

from __future__ import annotations

import flask

from nsync.web.public import access
from nsync.web.public.pages import record, search, sitemap
from nsync.web.public.recent_pages import RecentPages


def add_to(blueprint: flask.Blueprint) -> None:
    """Adds the pages to the public routes."""
    # Flask's own redirection names a host and a scheme, which are wrong behind a proxy.
    blueprint.add_url_rule("", "without_slash", lambda: flask.redirect("public/"))
    blueprint.add_url_rule("/", "search_page", access.public(search.show, on_error=search.show_error))
    blueprint.add_url_rule("/sitemap.xml", "sitemap", access.public(sitemap.show))
    blueprint.add_url_rule(
        "/page", "record_page", access.public(record.show, on_error=search.show_error, recent=RecentPages())
    )
