"""Names Rucio's tables of open data. All other modules take the names from here, since Rucio plans
to replace these tables. Only the follower and the testbed have their own: they stand outside."""

from __future__ import annotations

from rucio.db.sqla import models

from nsync.rucio_access.host import release

OpenData, OpenDataDoi, OpenDataDocument = models.OpenDataDid, models.OpenDataDOI, models.OpenDataMeta

OPEN = OpenData.__table__
"""The DIDs that are open data, with their states. The other tables refer to it."""
DOIS = OpenDataDoi.__table__
DOCUMENTS = OpenDataDocument.__table__
RECORD_TABLE = "dids_opendata_record"
"""The table of record ids. It has only a name here, since Rucio 38 lacks it."""


def has_table(table: str) -> bool:
    """Tells whether this release has one of the tables that nsync uses."""
    return table != RECORD_TABLE or release.keeps_record_ids()
