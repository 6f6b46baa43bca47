"""Tests that people without an account can only read."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

from tests.support.databases.instances import Instance, everything
from tests.support.web.guest_server import application, serving


def test_no_request_of_a_reader_changes_anything(template_database: Path, tmp_path: Path) -> None:
    with closing(Instance(template_database, tmp_path, "atlas", durable=False)) as atlas:
        atlas.add_scope("atlas.open")
        atlas.publish_dataset("atlas.open", "d")
        atlas.work()
        with serving(atlas) as client:
            rules = [rule for rule in application().url_map.iter_rules() if rule.rule.startswith("/nsync/public/")]
            assert {method for rule in rules for method in rule.methods} <= {"GET", "HEAD", "OPTIONS"}
            before, answered = everything(atlas), set()
            for rule in rules:
                for query in ("", "scope=atlas.open&name=d"):
                    with closing(client.get(rule.rule, query_string=query)) as answer:
                        answered.add(answer.status_code)
                    for method in ("POST", "PUT", "PATCH", "DELETE"):
                        with closing(client.open(rule.rule, method=method, query_string=query, json={})) as answer:
                            assert 400 <= answer.status_code < 500, (method, rule.rule)
            assert 200 in answered
            assert everything(atlas) == before
