"""States which changes of a grantee's rows count for the home (R3.4, R7.25).

Those of its users count if they were permitted when done. Of those of its daemons, only removals of
its own data outside open data do. All else stays local for as long as the rows say it.
"""

from __future__ import annotations

from typing import NamedTuple

from tests.models.reference.bridge import (
    DID,
    LINK,
    OPEN,
    PUBLIC,
    RECORD_FIELDS,
    REPLICA,
    STATE,
    SUSPENDED,
    VALUE,
    Fact,
    Facts,
    Model,
    Names,
    about,
    below,
    links,
    names,
    records,
)

_VERBS = {DID: "create", LINK: "attach", REPLICA: "replica", OPEN: "close", VALUE: "meta", STATE: "publish"}


def _verb(fact: Fact) -> str:
    if fact.kind == STATE and fact.value == SUSPENDED:
        return "suspend"
    return "publish" if fact.kind == VALUE and fact.key in RECORD_FIELDS else _VERBS[fact.kind]


class Grantee(NamedTuple):
    verbs: frozenset[str] = frozenset()
    """What the grants allow that its node has applied."""
    own: Facts = frozenset()
    """The shared facts that only it has stated."""
    of_home: Facts = frozenset()
    """What the home has stated and not removed. Only a removal under `remove` cancels it."""
    extra: Facts = frozenset()
    missing: Facts = frozenset()
    """What its rows have and lack, without that counting."""

    def after_act(self, model: Model, before: Facts, after: Facts, by_daemon: bool) -> tuple[Grantee, Facts]:
        """Also returns the rows as they would be after only the changes that count."""
        known = (names(model.rows) | (names(after - before) if "create" in self.verbs else frozenset())) - names(
            self.extra
        )
        added = {fact for fact in about(after - before, known) - self.extra if _verb(fact) in self.verbs}
        gone = {fact for fact in before - after - self.missing if self._may_remove(model, fact, after, by_daemon)}
        gone |= {fact for fact in before - after if fact.kind == STATE and fact.name in names(added, STATE)}
        local = self._replace(
            extra=self.extra | (after - before - added), missing=self.missing | (before - after - gone)
        )
        return local, (before - gone) | added

    def _may_remove(self, model: Model, fact: Fact, rows: Facts, by_daemon: bool) -> bool:
        if fact.kind in (STATE, OPEN, REPLICA):
            return fact.kind != STATE and _verb(fact) in self.verbs and (fact.kind == REPLICA or not by_daemon)
        if fact not in model.shared:
            return fact not in self.extra
        is_own = fact in self.own and _verb(fact) in self.verbs
        if not is_own and "remove" not in self.verbs:
            return False
        if by_daemon and fact.kind == VALUE and fact.name not in names(self.own):
            return False  # the DID stays, and so do its values
        if fact in self.own and fact.name not in open_data(model):
            return True
        # The undertaker begins by taking a DID out of its collections.
        return not by_daemon and not any(link.key == fact.name for link in links(model.shared) - rows)

    def before_run(self, model: Model, rows: Facts, rse: str) -> Model:
        """Its replicas follow a grant, whenever they were made or deleted."""
        if "replica" not in self.verbs:
            return model
        stated, held = ({fact for fact in facts if fact.key == rse} for facts in (model.rows, rows))
        return model._replace(rows=(model.rows - stated) | about(held, names(model.rows) - names(self.extra)))

    def after_run(self, earlier: Model, model: Model, rows: Facts, has_written: bool) -> Grantee:
        of_home = self.of_home
        if not has_written:
            of_home = (of_home | (model.shared - earlier.shared)) - (earlier.shared - model.shared)
        extra, missing = (self.extra & rows) - model.shared, (self.missing & model.shared) - rows
        return self._replace(own=model.shared - of_home, of_home=of_home, extra=extra, missing=missing)

    def still_public(self, model: Model) -> Facts:
        """Returns its own DIDs and links that are open data, and whose rows have gone."""
        gone = (fact for fact in self.missing & self.own if fact.kind in (DID, LINK))
        return frozenset(fact for fact in gone if fact.name in open_data(model))


def open_data(model: Model) -> Names:
    return below(records(model.shared), model.shared, names(model.shared))


def for_readers_of(model: Model, rows: Facts) -> Facts:
    """Returns the least that readers get at a member whose rows lack or suspend something."""
    hiding = {fact for fact in rows | model.shared if fact.kind == STATE and fact.value != PUBLIC}
    return Model(shared=about(model.shared & rows, names(rows)) | hiding).for_readers()
