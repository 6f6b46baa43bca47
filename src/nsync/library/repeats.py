"""Lets a program repeat what it has published.

A new Assert takes the place of its author's old one (R3.3). Mostly that is what the author means:
the statement then wins against concurrent ones. But some rules count only an old statement, and
there the repetition would destroy what it repeats. Such statements are left out.

The database also keeps a digest of the last call. If the same call comes again, with nothing of
others in between, and would change what is shown, only an empty changeset is signed. So to repeat
`close(d), attach(d, f)` does not accept `f`, though four single calls would. Such a call is applied
twice.

To sign nothing that is shown already would be wrong: a repeated suspension must win against a
concurrent publication, and a home may state itself what a grantee has stated. If a close accepted
repeated attachments, released nodes would show other content.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Sequence
from hashlib import blake2b
from itertools import groupby
from typing import NamedTuple, Optional

from nsync.core.catalogue.entries import DidEntry
from nsync.core.catalogue.opendata import claimed_name
from nsync.core.catalogue.readings import close_key
from nsync.core.charter.charter import Instance
from nsync.core.namespace import codec, fields
from nsync.core.namespace.keys import Attachment, Attribute, Did, Fact, Key, did_of, fact_of, scope_of
from nsync.core.namespace.ops import is_sheet, stored_op
from nsync.core.namespace.sheets import read_sheet
from nsync.library import packing
from nsync.library.effects import shows
from nsync.library.packing import Packed
from nsync.library.without_effect import Reason, WithoutEffect
from nsync.store.sql import named_values
from nsync.store.sql.queries import CHUNK, chunks
from nsync.store.transaction import Transaction

_LAST = "last publication"
"""Names the stored fingerprint and outcome of the last call of `publish`."""


# ---- a whole call, with nothing in between


def fingerprint(tx: Transaction, me: Instance, packed: Sequence[Packed]) -> bytes:
    """Returns a digest of what is said, and of all that others have said so far.

    So if atlas makes the same call twice, that is a retry. If a change of cms has arrived in
    between, the second call is a new one, which may be meant to overrule it.
    """
    own = tx.branches.own_branch(me.author)
    heads = sorted(branch.head for branch in tx.branches.by_id.values() if branch.id != own and branch.head)
    digest = blake2b(codec.pack((tx.charter.hash, me.author, heads)), digest_size=16)
    for item in packed:
        digest.update(item if isinstance(item, bytes) else ascii(item).encode())
    return digest.digest()


def last_outcome(tx: Transaction, digest: bytes) -> Optional[WithoutEffect]:
    """Returns what the last `publish` was told, if it had this `fingerprint`."""
    stored = named_values.read(tx.connection, _LAST)
    if stored is None:
        return None
    last_digest, count, waiting, reasons = codec.load(stored)
    if last_digest != digest:
        return None
    outcome = WithoutEffect(count, waiting)
    for reason in reasons:
        # Releases up to 0.8.0 have stored each reason as one text.
        outcome.reasons.append(Reason(reason) if isinstance(reason, str) else Reason(*reason))
    return outcome


def note_outcome(tx: Transaction, digest: bytes, outcome: WithoutEffect) -> None:
    """Stores what `last_outcome` returns."""
    named_values.write(tx.connection, _LAST, codec.pack((digest, outcome.count, outcome.waiting, outcome.reasons)))


# ---- single statements


class _Stated(NamedTuple):
    """What the ops of one call say, as far as a repetition can do harm."""

    parents: set[Did]
    """The collections to which something is attached."""
    closed_or_reopened: set[Did]
    changed: set[Key]
    """The keys that are retracted, or get several values. A later Assert of one repeats nothing."""
    claims: dict[Key, object]
    """The first value of each DOI and record id."""


def without_harmful(tx: Transaction, me: Instance, ops: Sequence[bytes], is_retry: bool) -> list[bytes]:
    """Returns `ops` without the repeated statements that are known to do harm, here or where a
    concurrent statement meets them. `is_retry` says that the whole call is repeated.

    There are two kinds. If atlas attaches f again to a dataset that it has closed since, the
    attachment would now come after the close, and f would vanish. If atlas states its DOI again
    after cms has claimed it too, its claim would now be the younger one, and would lose.
    """
    stated = _survey(ops)
    closed = _closed_among(tx, me, stated.parents, stated.closed_or_reopened, is_retry)
    unchanged_claims = {key: value for key, value in stated.claims.items() if key not in stated.changed}
    repeated_claims = _own_claims(tx, me, unchanged_claims)
    if not closed and not repeated_claims:
        return list(ops)
    harmless = []
    for batch in _batches(ops):
        attachments = _attachments_to(closed, batch, stated.changed)
        harmful = repeated_claims | shown_for_good(tx, me, attachments)
        harmless += _without_keys(batch, harmful) if harmful else batch
    return harmless


def _survey(ops: Sequence[bytes]) -> _Stated:
    stated = _Stated(parents=set(), closed_or_reopened=set(), changed=set(), claims={})
    for op in ops:
        stated.parents.update(_parents(op))
        if is_sheet(op):  # it only adds files, and would be slow to take apart
            continue
        for key, value in packing.stated_in(op):
            if value is None:
                stated.changed.add(key)
            elif claimed_name(key, value) is not None:
                first_value = stated.claims.setdefault(key, value)
                if value != first_value:
                    stated.changed.add(key)
            elif isinstance(key, Attribute) and key.field == fields.CLOSED:
                stated.closed_or_reopened.add(did_of(key.fact))
    return stated


def _attachments_to(parents: set[Did], ops: Sequence[bytes], besides: set[Key]) -> list[Attachment]:
    attachments = []
    for op in ops:
        for key, _ in packing.stated_in(op):
            if isinstance(key, Attachment) and key.parent in parents and key not in besides:
                attachments.append(key)
    return attachments


def _without_keys(ops: Iterable[bytes], keys: set[Key]) -> list[bytes]:
    """Returns `ops` without their statements about `keys`."""
    return [rest for op in ops for rest in packing.without(op, keys)]


def shown_for_good(tx: Transaction, me: Instance, facts: Collection[Fact]) -> set[Key]:
    """Returns those of `facts` that are shown, unless `me` has removed them and waits for the
    home."""
    shown = tx.catalogue.entries(facts)
    foreign = [fact for fact in shown if not tx.charter.is_home(me, scope_of(fact) or "")]
    removed = {key for key, slot in tx.catalogue.waiting_statements(me, foreign).items() if slot.retract}
    return {fact for fact in shown if fact not in removed}


def without_reattachments(tx: Transaction, me: Instance, ops: list[bytes], is_retry: bool) -> list[bytes]:
    """Returns `ops` without the shown attachments that a grantee removes and then states again.

    With a grant, cms replaces a closed dataset of atlas: it detaches f, and attaches it again. Only
    the detachment would take effect, since the close of atlas does not accept the new attachment.
    """
    links = _retracted_foreign_attachments(tx, me, ops)
    if not links:
        return ops
    closed = _closed_among(tx, me, {link.parent for link in links}, set(), is_retry)
    last_values = _last_values(ops, links)
    attached_again = [link for link in links if link.parent in closed and last_values[link] is not None]
    staying = shown_for_good(tx, me, attached_again)
    if not staying:
        return ops
    # Both statements go, so the attachment that the home has accepted stays in effect.
    return _without_keys(ops, staying)


def _retracted_foreign_attachments(tx: Transaction, me: Instance, ops: Sequence[bytes]) -> set[Attachment]:
    links = set()
    for op in ops:
        if is_sheet(op):  # it retracts nothing
            continue
        for key, value in packing.stated_in(op):
            if value is None and isinstance(key, Attachment) and not tx.charter.is_home(me, key.parent.scope):
                links.add(key)
    return links


def _last_values(ops: Sequence[bytes], keys: Collection[Key]) -> dict[Key, object]:
    """Returns what `ops` say last about each of `keys`; None stands for a Retract."""
    last = {}
    for op in ops:
        for key, value in packing.stated_in(op):
            if key in keys:
                last[key] = value
    return last


def _batches(ops: Sequence[bytes]) -> Iterator[list[bytes]]:
    """Yields each sheet alone, and the other ops in chunks."""
    for are_sheets, alike in groupby(ops, is_sheet):
        yield from map(list, chunks(list(alike), 1 if are_sheets else CHUNK))


def _parents(op: bytes) -> list[Did]:
    if is_sheet(op):
        return [parent.did for parent in read_sheet(stored_op(op)).parents]
    return [key.parent for key, _ in packing.stated_in(op) if isinstance(key, Attachment)]


def _closed_among(
    tx: Transaction, me: Instance, parents: set[Did], closed_or_reopened: set[Did], is_retry: bool
) -> set[Did]:
    """Returns the collections in which a new Assert of a shown attachment would come too late
    (R6.2).

    If atlas attaches f again and closes its dataset in the same call, that close accepts f. A close
    by the grantee cms accepts nothing, so for cms the dataset counts as closed.
    """
    foreign = {parent for parent in parents if not tx.charter.is_home(me, parent.scope)}
    # The home accepts attachments by closing or reopening, and may state those of a grantee itself.
    entries = tx.catalogue.tables.entries(foreign | (parents - closed_or_reopened))
    closed = {did_of(did) for did, entry in entries.items() if isinstance(entry, DidEntry) and entry.closed}
    # The home may have closed it already, after the first call or because the grantee has asked.
    if is_retry:
        return closed | foreign
    asked = tx.catalogue.waiting_statements(me, [close_key(parent) for parent in foreign])
    return closed | {did_of(fact_of(key)) for key, slot in asked.items() if slot.value}


def _own_claims(tx: Transaction, me: Instance, claims: dict[Key, object]) -> set[Key]:
    """Returns the DOIs and record ids that are shown as this instance has stated them. Of two DIDs
    that claim one, the older claim wins (R6.6)."""
    last = tx.catalogue.statements.last_statements(me, claims)
    entries = tx.catalogue.entries({fact_of(key) for key in last})
    shown = set()
    for key, slot in last.items():
        is_repeated = slot.value == claims[key] and tx.catalogue.rulings.ruling(key, slot).effective
        if is_repeated and shows(key, slot.value, entries.get(fact_of(key))):
            shown.add(key)
    return shown
