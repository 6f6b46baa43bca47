"""Runs a Rucio server that has DIDs with odd names."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from nsync.core.namespace.ops import VERBS, Grant, encode_grant
from tests.support.web import odd_names
from tests.support.web.storage_site import SCOPE, Site, running

PRIVATE = "atlas.private"


@contextmanager
def filled(template: Path, directory: Path) -> Iterator[Site]:
    """Runs atlas with the odd names. cms may do everything with them, and see one private DID."""
    with pytest.MonkeyPatch.context() as patch, running(template, directory, patch) as made:
        made.atlas.add_scope(PRIVATE)
        made.atlas.add_did(PRIVATE, "a/files")
        made.atlas.add_did(PRIVATE, "a")
        odd_names.fill(made.atlas, SCOPE)
        grants = [Grant("cms", SCOPE, "", tuple(sorted(VERBS)), None), Grant("cms", PRIVATE, "a/", ("query",), None)]
        made.atlas.bridge.publish_ops(list(map(encode_grant, grants)), made.atlas.now_ms)
        made.atlas.work()
        made.add_rse("DAV", made.dav.protocol("DAV"))
        yield made
