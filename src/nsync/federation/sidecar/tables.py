"""Makes Rucio's tables in an empty database, all or none.

Rucio's `build_database` takes the same steps in several transactions. Its `create_root_account` is
left out: it gives root a password and keys that everybody knows. Here root has no identity.
"""

from __future__ import annotations

from importlib.resources import files

from alembic.runtime.migration import MigrationContext
from alembic.script import ScriptDirectory
from rucio.common.constants import DEFAULT_VO
from rucio.common.types import InternalAccount
from rucio.db.sqla import models
from rucio.db.sqla.constants import AccountStatus, AccountType
from sqlalchemy import insert, inspect

from nsync.common.failpoints import failpoint
from nsync.errors import ConfigError
from nsync.rucio_access.host import sidecar
from nsync.rucio_access.host.engine import get_engine


def make(sidecar_id: str) -> None:
    """Makes the tables, the VO and the account root, and marks the database as this sidecar's.
    Raises ConfigError."""
    scripts = ScriptDirectory(str(files("rucio.db.sqla") / "migrate_repo"))
    root = {"account": InternalAccount("root"), "account_type": AccountType.SERVICE, "status": AccountStatus.ACTIVE}
    with get_engine().begin() as connection:
        connection.exec_driver_sql("SELECT pg_advisory_xact_lock(hashtext('nsync_sidecar'))")
        if inspect(connection).get_table_names():
            raise ConfigError("another command has made tables in the database meanwhile; run this one again")
        models.register_models(connection)
        MigrationContext.configure(connection).stamp(scripts, "head")
        connection.execute(insert(models.VO).values(vo=DEFAULT_VO, description="Default base VO", email="N/A"))
        connection.execute(insert(models.Account).values(root))
        connection.execute(insert(models.Config).values(section="nsync", opt=sidecar.OPTION, value=sidecar_id))
        failpoint("sidecar-tables")
