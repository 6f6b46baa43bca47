"""Tests that the work of an import grows with its files, whatever PostgreSQL's statistics say."""

from __future__ import annotations

import pytest

from nsync.importing.writer.items import OpenDataValues
from tests.support.bridge.importing import EOS, ImportSite, brief
from tests.support.databases.read_rows import OF_RUCIO, counting, drop_key_to_replicas, set_statistics
from tests.support.databases.rucio_postgres import PostgresInstance

DATASETS, FILES = 4, 400


@pytest.mark.postgres
def test_an_import_reads_each_row_a_few_times_after_a_vacuum_of_empty_tables(postgres_server, rucio_on_postgres):
    """A dry run leaves such tables behind."""
    with postgres_server.database(template=rucio_on_postgres) as url:
        atlas = PostgresInstance(url, "atlas")
        site = ImportSite(atlas, atlas, "atlas.imported")
        atlas.bridge.share([])
        drop_key_to_replicas(atlas)
        site.importer().storage([EOS])
        tables = [*OF_RUCIO, "nsync_imported", "nsync_imported_part"]

        def items(files, **values):
            names = [f"d{number}" for number in range(DATASETS)]
            datasets = [site.dataset(name, *(f"{name}.{n}" for n in range(files)), **values) for name in names]
            return [*datasets, site.container("all", *names)._replace(**values)]

        def dry_run():
            importer = site.importer(dry_run=True)
            importer.start_preview()
            return brief(importer.write(items(each)))

        each, draft = FILES // DATASETS, OpenDataValues(None)
        steps = [
            (dry_run, "created"),
            (dry_run, "created"),
            (lambda: site.write(*items(each, opendata=draft)), "created"),
            (lambda: site.write(*items(each // 2)), "changed"),
            (lambda: site.remove("all", *(f"d{number}" for number in range(DATASETS))), "removed"),
        ]
        too_many = {}
        try:
            for step, result in steps:
                set_statistics(atlas, "pages, but no rows")
                with counting(atlas, tables) as read:
                    outcomes = step()
                assert set(outcomes) == {result}
                too_many.update({statement: rows for statement, rows in read.items() if rows > 12 * FILES})
        finally:
            atlas.close()
    assert not too_many, "\n".join(f"{rows}: {statement}" for statement, rows in too_many.items())
