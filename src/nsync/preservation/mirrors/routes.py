"""Tells whether Rucio's conveyor has a route from some RSEs to another one, and what is missing.

It follows rucio/core/topology.py. Each hop needs a transfer tool that both ends have, a distance,
and a protocol for third-party copies. It asks no storage, so it knows nothing of credentials.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import cached_property
from typing import Optional

from rucio.common.config import config_get
from rucio.common.constants import RseAttr
from rucio.db.sqla import models
from sqlalchemy import select

from nsync.errors import some_of
from nsync.preservation.mirrors.tables import MirrorProblem
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.host import release
from nsync.rucio_access.tables import rse_rows
from nsync.rucio_access.tables.rse_rows import LocalRse
from nsync.rucio_bridge.capture import shared_rses
from nsync.rucio_bridge.storage import transfers

_TOOLS = (RseAttr.FTS, RseAttr.GLOBUS_ENDPOINT_ID, RseAttr.QBITTORRENT_MANAGEMENT_ADDRESS)
"""The attributes of which both ends of a transfer need the same one."""
_MULTIHOP = "available_for_multihop=true"
"""Rucio's default for `[transfers] multihop_rse_expression`."""
_DISTANCE = models.Distance.__table__.c


class TransferRoutes:
    """Finds the routes between RSEs within one transaction."""

    def __init__(self, tx: RucioTransaction) -> None:
        self._tx = tx

    def problem(self, sources: Sequence[LocalRse], target: LocalRse) -> Optional[MirrorProblem]:
        """Says what a direct transfer lacks; None if a source has a route, also by other RSEs."""
        direct = self._problem_of_hop(sources, target)
        if direct is None or self._problem_of_hop(self._with_stopovers(sources), target) is None:
            return None
        return direct

    def _with_stopovers(self, sources: Sequence[LocalRse]) -> list[LocalRse]:
        """Returns the sources, and the RSEs for multihop that a file can reach from them."""
        reached = list(sources)
        while True:
            further = [rse for rse in self._stopovers if rse not in reached and not self._problem_of_hop(reached, rse)]
            if not further:
                return reached
            reached += further

    @cached_property
    def _stopovers(self) -> list[LocalRse]:
        session = self._tx.session
        expression = config_get("transfers", "multihop_rse_expression", False, _MULTIHOP, session=session)
        ids = shared_rses.matching(session, expression) if expression.strip() else {}
        return [rse for rse in self._tx.rows.all_rses() if rse.id in ids]

    def _problem_of_hop(self, sources: Sequence[LocalRse], target: LocalRse) -> Optional[MirrorProblem]:
        """Says what a direct transfer to `target` lacks; None if one of the sources has all.

        Each test narrows the sources, since the same source must pass them all.
        """
        tools = [tool for tool in _TOOLS if target.attributes.get(tool)]
        if not tools:
            return MirrorProblem("no-fts", f"{target.name} has no attribute fts", _set_fts(target))

        with_tool = [source for source in sources if any(map(source.attributes.get, tools))]
        if not with_tool:
            fix = "set '[nsync] fts' in rucio.cfg, and restart the node"
            if self._is_local(sources[0]):
                fix = _set_fts(sources[0])
            return MirrorProblem("no-fts", f"the sources ({_names(sources)}) have no attribute fts", fix)

        distances = select(_DISTANCE.src_rse_id).where(_DISTANCE.dest_rse_id == target.id, _DISTANCE.distance >= 0)
        near_ids = set(self._tx.session.execute(distances).scalars())
        near = [source for source in with_tool if source.id in near_ids]
        if not near:
            return self._no_distance(with_tool, target)
        return self._problem_of_protocols(near, target)

    def _no_distance(self, sources: Sequence[LocalRse], target: LocalRse) -> MirrorProblem:
        text = f"no source ({_names(sources)}) has a distance to {target.name}"
        fix = f"run '{release.set_command('rse distance')} {sources[0].name} {target.name} --distance 100'"
        if transfers.uses_tokens(target) and not self._is_local(sources[0]):
            text += f". nsync sets none, since {target.name} has oidc_support: {transfers.WITHOUT_TOKENS}"
            fix = f"if your storage accepts the X.509 certificate of your FTS, {fix}"
        return MirrorProblem("no-distance", text, fix)

    def _problem_of_protocols(self, sources: Sequence[LocalRse], target: LocalRse) -> Optional[MirrorProblem]:
        protocols = rse_rows.protocol_rows(self._tx.session, [rse.id for rse in (*sources, target)])
        offered = {row.scheme for rse in sources for row in protocols[rse.id] if row.third_party_copy_read is not None}
        if not offered:
            text = f"no source ({_names(sources)}) has a protocol for third-party copies"
            return MirrorProblem("no-protocol", text, f"{sources[0].fact.instance} must add such a protocol")
        accepted = {row.scheme for row in protocols[target.id] if row.third_party_copy_write is not None}
        similar = {other for scheme in accepted for other in release.similar_schemes().get(scheme, ())}
        if offered & (accepted | similar):
            return None
        text = (
            f"the sources ({_names(sources)}) offer third-party copies by {' or '.join(sorted(offered))}, which"
            f" {target.name} does not accept"
        )
        return MirrorProblem("no-protocol", text, f"add such a protocol to {target.name}, or choose another RSE")

    def _is_local(self, rse: LocalRse) -> bool:
        return rse.fact.instance == self._tx.me.name


def _set_fts(rse: LocalRse) -> str:
    return f"run '{release.set_command('rse attribute')} {rse.name} --key fts --value URL'"


def _names(rses: Sequence[LocalRse]) -> str:
    return some_of([rse.name for rse in rses])
