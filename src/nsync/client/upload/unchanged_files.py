"""Finds the files of a new version that are stored already (R9.11)."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping
from typing import Any

from nsync.client.upload.files import FileToUpload
from nsync.errors import some_of
from nsync.records.true_names import may_have_true_name

Described = Mapping[str, Mapping[str, Any]]
"""The true name, size and checksums of each DID, as the server tells them."""


class UnchangedFiles:
    """Matches local files, by their true names, with those that the record keeps and those of its
    predecessor. A DID has one true name in a record, so it stands for one local file."""

    def __init__(
        self, local: Mapping[str, FileToUpload], kept: Described, older: Described, own_names: Mapping[str, str]
    ) -> None:
        """`own_names` has each true name by the name that a new DID would get. A predecessor in
        another scope can have the same names."""
        self._local, self._older, self._own_names = local, older, own_names
        self.dids: dict[str, str] = {}
        """The DID at each true name that needs no new file."""
        self._used_names: set[str] = set()
        offered = {did: file for did, file in older.items() if file["why_not"] is None}
        for did, file in (*kept.items(), *offered.items()):
            self._take(file["path"], did, file)

        # Only then the renamed ones, so that none takes the DID of a file that has kept its name.
        waiting = defaultdict(list)
        for path in sorted(local.keys() - self.dids.keys(), reverse=True):
            waiting[local[path].checksums()["md5"]].append(path)
        for did, file in sorted(offered.items()):
            if (paths := waiting[file["md5"]]) and self._take(paths[-1], did, file):
                paths.pop()

    def differences(self, dids: Mapping[str, str]) -> dict[str, str]:
        """Says how each true name differs from the predecessor. `dids` has the DID at each true
        name of the new version."""
        by_path, differences = {file["path"]: file for file in self._older.values()}, {}
        for path, did in dids.items():
            if did in self._older:
                if (old_path := self._older[did]["path"]) != path:
                    differences[path] = f"renamed from {old_path}"
            elif path in by_path:
                differences[path] = "stored again" if self._seems_same(path, by_path[path]) else "changed"
            else:
                differences[path] = "added"
        kept = {*dids, *(self._older[did]["path"] for did in dids.values() if did in self._older)}
        return {**differences, **dict.fromkeys(sorted(by_path.keys() - kept), "removed")}

    def warnings(self) -> Iterator[str]:
        """Yields why files are stored again although they seem unchanged."""
        by_reason = defaultdict(list)
        for file in self._older.values():
            if file["why_not"] and file["path"] not in self.dids and self._seems_same(file["path"], file):
                by_reason[file["why_not"]].append(file["path"])
        for why_not, paths in sorted(by_reason.items()):
            yield f"stored again, as the older version's copy cannot be reused ({why_not}): {some_of(sorted(paths))}"

    def _take(self, path: str, did: str, file: Mapping[str, Any]) -> bool:
        name = did.partition(":")[2]
        is_free = path not in self.dids and name not in self._used_names and self._own_names.get(name, path) == path
        can_have_path = name == path or may_have_true_name(name)  # readers look up no other
        if not (is_free and can_have_path and file["md5"] is not None and self._seems_same(path, file)):
            return False
        self.dids[path] = did
        self._used_names.add(name)
        return True

    def _seems_same(self, path: str, file: Mapping[str, Any]) -> bool:
        if (local := self._local.get(path)) is None:
            return False
        content = {**local.checksums(), "bytes": local.bytes}
        return all(file[key] in (None, value) for key, value in content.items())
