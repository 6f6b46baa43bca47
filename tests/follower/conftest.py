"""Provides the databases of a site that follows."""

from __future__ import annotations

from contextlib import ExitStack

import pytest
from rucio.db.sqla import models, session
from sqlalchemy import create_engine

from tests.support.databases import foreign_keys
from tests.support.follower import oracle
from tests.support.follower.site import following, postgresql_engine
from tests.support.programs import mariadb
from tests.support.programs.postgres import SCHEMA

DATABASES = [pytest.param("postgresql", marks=pytest.mark.postgres), pytest.param("mariadb", marks=pytest.mark.long)]
"""The system tier has MariaDB in the random history."""


@pytest.fixture(scope="package")
def mariadb_server():
    with mariadb.serve() as server:
        yield server


@pytest.fixture(scope="module", params=DATABASES)
def engine(request):
    """Provides Rucio's tables, with the defaults of Oracle, and none of nsync. For MySQL, a schema
    is a database."""
    with ExitStack() as stack:
        if request.param == "mariadb":
            url = stack.enter_context(request.getfixturevalue("mariadb_server").database(SCHEMA))
            engine = create_engine(url, connect_args={"conv": session.mysql_convert_decimal_to_float(pymysql=True)})
            stack.callback(engine.dispose)
            models.register_models(engine)
        else:
            engine = stack.enter_context(postgresql_engine(request.getfixturevalue("postgres_server")))
            foreign_keys.set_action(engine, foreign_keys.AS_42)
        oracle.drop_other_defaults(engine)
        with oracle.compiling(engine):
            yield engine


@pytest.fixture
def site(engine, monkeypatch, tmp_path):
    with following(engine, monkeypatch, tmp_path) as made:
        yield made
