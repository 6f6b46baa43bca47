"""Changes the collections at the source of an import."""

from __future__ import annotations

STRICTLY, FREELY = ("--max-removals", "0"), ("--max-removals", "100")


def detach(site, parent, child):
    site.source.detach(site.scope, parent, [(site.scope, child)])


def attach(site, parent, child, scope=""):
    site.source.set_open(site.scope, parent, True)
    site.source.attach(site.scope, parent, [(scope or site.scope, child)])
    site.close(parent, None)
