"""Tests that Rucio's driver gets from a URL what psql would get."""

from __future__ import annotations

import pytest
from psycopg.conninfo import conninfo_to_dict
from sqlalchemy import make_url

from nsync.errors import ConfigError
from nsync.federation.sidecar.making import url_for_rucio


@pytest.mark.parametrize(
    "rest",
    [
        "me:s3cr@db.example.org/side",
        "me:s%40%2F%25%20+:#?3@db.example.org:6543/side?sslmode=require",
        "oracle:mysql@oracle.example.org:6543/from_mysql",
        "me@[::1]:6543/a%20b",
        "/side?host=/run/postgresql&password=s3cr",
        "me@%2Frun%2Fpostgresql/side",
        "me@a.example.org:1,b.example.org:2/side",
    ],
)
def test_the_driver_gets_what_psql_reads(rest):
    text = url_for_rucio(f"postgresql://{rest}")
    url = make_url(text)
    _, arguments = url.get_dialect()().create_connect_args(url)
    assert {name: str(value) for name, value in arguments.items()} == conninfo_to_dict(f"postgresql://{rest}")
    assert "oracle" not in text
    assert "mysql" not in text


@pytest.mark.parametrize(
    "rest", ["me:a@s3cr@db/side", "me:s3cr/a@db/side", "me:s3cr%@db/side", "me:s3cr@db", "db/a?s3cr"]
)
def test_what_cannot_be_read_is_not_shown(rest):
    with pytest.raises(ConfigError, match="should be postgresql://USER") as caught:
        url_for_rucio(f"postgresql://{rest}")
    assert "s3cr" not in str(caught.value)
    assert caught.value.__cause__ is None
