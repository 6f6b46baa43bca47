"""Makes items for the importer, and reads what it has written."""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from typing import Any, NamedTuple

from nsync.core.namespace import fields
from nsync.core.namespace.keys import Did
from nsync.core.namespace.storage import StorageProtocol
from nsync.importing.writer.importer import Importer
from nsync.importing.writer.items import (
    ImportedDid,
    ImportedFile,
    ImportedReplica,
    ImportedRse,
    ImportOutcome,
    OpenDataValues,
)
from tests.support.databases.instances import Instance, settle

HTTPS = StorageProtocol("https", "eos.example.org", 443, "/eos/", "rucio.rse.protocols.webdav.Default", None, 1, 1)
EOS = ImportedRse("EOS", (HTTPS,))
PUBLIC = OpenDataValues(fields.PUBLIC)


class ImportSite(NamedTuple):
    """Holds an instance that imports, its peer, and a scope that one test has for itself."""

    home: Instance
    peer: Instance
    scope: str

    def importer(self, source: str = "portal", **options: Any) -> Importer:
        return Importer(self.home.bridge.database, source, **options)

    def did(self, name: str) -> Did:
        return Did(self.scope, name)

    def file(self, name: str, path: str = "", rse: str = "EOS", **values: Any) -> ImportedFile:
        replicas = (ImportedReplica(rse, path or f"{self.scope}/{name}"),)
        return ImportedFile(self.scope, name, 10, "0000000a", replicas=replicas)._replace(**values)

    def at_disk(self, name: str, **values: Any) -> ImportedFile:
        """Returns a file at Rucio's own RSE, which is deterministic."""
        digest = hashlib.md5(f"{self.scope}:{name}".encode()).hexdigest()
        return self.file(name, f"{self.scope}/{digest[:2]}/{digest[2:4]}/{name}", "DISK", **values)

    def dataset(self, name: str, *files: str | ImportedFile, **values: Any) -> ImportedDid:
        """Returns a closed dataset that is PUBLIC, unless `values` say otherwise."""
        found = [self.file(one) if isinstance(one, str) else one for one in files]
        return ImportedDid(self.did(name), fields.DATASET, found, opendata=PUBLIC)._replace(**values)

    def container(self, name: str, *children: str) -> ImportedDid:
        return ImportedDid(self.did(name), fields.CONTAINER, children=list(map(self.did, children)), opendata=PUBLIC)

    def write(self, *items: ImportedDid, source: str = "portal") -> list[str]:
        """Imports `items`. Returns the result of each, with the codes of its notes."""
        return brief(self.importer(source).write(items))

    def remove(self, *names: str, source: str = "portal") -> list[str]:
        return brief(self.importer(source).remove(list(map(self.did, names))))

    def settle(self) -> None:
        """Lets both exchange, and checks that nothing waits or conflicts."""
        settle([self.home, self.peer])
        for one in (self.home, self.peer):
            assert not one.conflicts()
            assert not one.query("SELECT * FROM nsync_withheld")

    def shared_rows(self, at: Instance) -> dict[str, set[tuple[object, ...]]]:
        """Returns the shared rows of this scope, by table."""
        return {table: {row for row in rows if self.scope in row} for table, rows in at.rows().items()}

    def anonymous_rows(self, at: Instance) -> dict[str, set[str]]:
        """Returns the same without the name of the scope."""
        return {
            table: {repr(row).replace(self.scope, "") for row in rows} for table, rows in self.shared_rows(at).items()
        }

    def column(self, at: Instance, table: str, column: str) -> dict[str, Any]:
        """Returns one column of the rows of this scope, by their names."""
        return dict(at.query(f"SELECT name, {column} FROM {table} WHERE scope = :scope", scope=self.scope))


def brief(outcomes: Sequence[ImportOutcome]) -> list[str]:
    """Returns each result with the codes of its notes."""
    return [" ".join((one.result, *(code for code, _ in one.notes))) for one in outcomes]
