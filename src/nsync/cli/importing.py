"""`nsync import`: registers data that are elsewhere (docs/operator/importing_records.md)."""

from __future__ import annotations

import click

from nsync.cli.import_records import records
from nsync.cli.import_rucio import rucio
from nsync.cli.options import examples
from nsync.cli.source import source


@click.group(
    "import", commands=[records, rucio, source], epilog=examples("nsync import records records/ --scope ska.open")
)
def import_() -> None:
    """Register data whose files lie on storage already. No byte of them is moved.

    Each dataset is written whole or not at all. Run a command again to go on, or to take changes.
    """
