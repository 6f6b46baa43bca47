"""Compares the lists of the user's own server with those of a current member (R9.5).

With an account, no other member can answer in place of the own server. If that may lack changes of
a home, the public routes of the others are asked, without any credential. A difference is an error.
If no current member answers, the lists stand: the home may be gone, while mirrors have its data.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Optional

from nsync.client.reader.addresses import usable_addresses
from nsync.client.reader.backlog import Backlog, lacks
from nsync.client.reader.errors import DataNotFound, MembersBehind
from nsync.client.reader.members import Members
from nsync.client.reader.own_server import OwnServer
from nsync.client.reader.public import PublicSource, named, query_of
from nsync.client.reader.shapes import Json, did_of
from nsync.common.wording import printable
from nsync.records.replica_lists import FileInRucio


class Comparison:
    """Raises MembersBehind for a list that a current member contradicts. It sends no request while
    the own server is current."""

    def __init__(self, server: OwnServer, backlog: Backlog) -> None:
        self._server, self._backlog = server, backlog
        self._by_scope: dict[str, tuple[Members, str]] = {}
        """The other members, and the name that the scope has among them."""

    def check_files(self, record: Json, list_own: Callable[[], Iterable[FileInRucio]]) -> None:
        """Compares the document and the files of a collection, if it is public."""
        scope = record["scope"]
        if record["state"] != "PUBLIC" or not (member := self._current_member(scope)):
            return
        members, common = self._by_scope[scope]
        did = f"{common}:{record['name']}"
        try:
            document = members.ask("record", query_of(named(did)))["document"]
        except DataNotFound:
            raise self._difference(scope, member, f"no longer shows {did_of(record)}") from None
        if document != record["document"] and not record.get("is_draft"):  # it has the true names and the parts
            raise self._difference(scope, member, f"has another description (document) of {did_of(record)}")
        theirs = [_identity(FileInRucio.of(file)) for file in PublicSource(members).files(did)]
        # The user also sees private files, which `length` does not count, and suspended ones.
        has_fewer = len(theirs) < (record["length"] or 0) and not record["suspended"]
        if has_fewer or not set(map(_identity, list_own())).issuperset(theirs):
            raise self._difference(scope, member, f"lists other files in {did_of(record)}")

    def check_matches(self, asked: Json, list_own: Callable[[], Iterable[str]]) -> None:
        """Compares the DIDs that a search within one scope finds."""
        if not (scope := asked.get("scope")) or not (member := self._current_member(scope)):
            return
        members, common = self._by_scope[scope]
        theirs = PublicSource(members).search({**asked, "scope": common, "limit": 1000})
        if {record["name"] for record in theirs} - {named(did)["name"] for did in list_own()}:
            raise self._difference(scope, member, f"has further records in {scope} that match")

    def close(self) -> None:
        """Closes the connections."""
        for members, _ in self._by_scope.values():
            members.close()

    def _doubted(self, scope: str) -> frozenset[str]:
        return self._backlog.pending(scope) | self._backlog.cut_off(scope)

    def _current_member(self, scope: str) -> Optional[str]:
        """Returns the address of a current member, if the own server is none."""
        if not (homes := self._doubted(scope)):
            return None
        if scope not in self._by_scope:
            instances = sorted(self._server.pending(scope), key=lambda instance: instance["name"] not in homes)
            urls = usable_addresses(
                [instance["rucio"] for instance in instances if not instance["me"]], [self._server.host]
            )
            self._by_scope[scope] = Members(urls), instances[0].get("common_scope", scope)
        members, common = self._by_scope[scope]
        return members.turn_to_current(common, homes)

    def _difference(self, scope: str, member: str, what: str) -> MembersBehind:
        homes = self._doubted(scope)
        return MembersBehind(
            printable(
                f"{self._server.host} {lacks(homes)}, and {member} {what}; try again later, or read there with --from"
                " URL or NSYNC_FROM"
            ),
            homes,
        )


def _identity(file: FileInRucio) -> tuple[object, ...]:
    """Leaves out what two Rucios may spell differently: the scope, and the checksum's form."""
    return file.name, file.bytes, (file.adler32 or "").lower().lstrip("0")
