"""Plays a beginning that tests share once, and gives each test a copy of the result."""

from __future__ import annotations

from contextlib import ExitStack

import pytest

from tests.support.databases.prepared import EACH_KIND, Prepared, database_of


def stored_pair(kinds=EACH_KIND):
    """Makes a fixture of a function that changes the pair of atlas and cms.

    Only the databases and the clocks are stored, so the function must not replace a bridge.
    """

    def make_fixture(begin):
        stored = {}

        def store(request, kind):
            module = request.node.getparent(pytest.Module)
            opened = ExitStack()
            module.addfinalizer(opened.close)
            module.addfinalizer(stored.clear)
            empty = request.getfixturevalue(f"prepared_{kind}").only("atlas", "cms")
            pair = opened.enter_context(empty.copied(request.getfixturevalue("tmp_path_factory").mktemp("stored")))
            begin(pair)
            places = {instance.name: _put_aside(instance) for instance in pair}
            stored[kind] = Prepared(places, empty.server), [instance.now_ms for instance in pair]

        @pytest.fixture(name=begin.__name__, params=kinds)
        def copy(request, tmp_path):
            if request.param not in stored:
                store(request, request.param)
            prepared, clocks_ms = stored[request.param]
            with prepared.copied(tmp_path) as pair:
                for instance, now_ms in zip(pair, clocks_ms):
                    instance.now_ms = now_ms
                yield pair

        return copy

    return make_fixture


def _put_aside(instance):
    """Closes an instance, and returns the place from which its database can be copied."""
    if instance.engine.dialect.name == "postgresql":
        place = database_of(instance.engine.url)
    else:
        instance.checkpoint()
        place = instance.path
    instance.close()
    return place
