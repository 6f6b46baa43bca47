"""Plays histories in which names collide on purpose (R7.27).

atlas is the home, cms becomes a grantee, and belle2 is a mirror. Each name has an author, and the
other two may hold a private twin of it. The words are those of `acts`, and:

    cms: twin d1         a private DID with marked values, content, a parent and a rule
    cms: draft-twin d1   the same as a draft, with a marked DOI and document
    same-twin f1         a private file with the size and checksum of the shared one
    cms: doi-twin d1     a private draft of another name, with the DOI and record id of d1
    cms: give-up d1      its users erase the twin

A twin that comes after the shared DID takes the place of its row, which the users erase first. A
second copy of belle2 has no users, so its rows say what the others must have too.
"""

from __future__ import annotations

import random
import re
from contextlib import contextmanager, suppress

from rucio.db.sqla.constants import DIDType

from nsync.core.charter.verbs import VERB_SETS
from nsync.core.namespace.keys import Did, Replica
from nsync.core.namespace.ops import Assert
from nsync.errors import ConfigError
from tests.models.reference.bridge import DID, LINK
from tests.support.bridge import foreign_links
from tests.support.bridge.curating import set_meta, set_open_data, settle_and_compare
from tests.support.bridge.taking_back import taking
from tests.support.databases.instances import REFUSALS, settle
from tests.support.databases.polled import ask_for_audit
from tests.support.databases.prepared import copied
from tests.support.histories import acts, facts, twins
from tests.support.histories.acts import HOME, OTHER, PEER, SCOPE, USER_ACTS
from tests.support.histories.old_node import worked_by
from tests.support.histories.twins import PrivatePart, mark
from tests.support.histories.worlds import each
from tests.support.scenarios import daemons
from tests.support.web.guest_server import serving

NAMES = ("c1", "d1", "d2", "f1", "f2")
_LINKS = "c1 d1, c1 d2, d1 f1, d1 f2, d2 f1, d2 f2"
_TWINS = ("twin", "draft-twin", "same-twin", "doi-twin")
_GRANTED = (*VERB_SETS["write"], *VERB_SETS["publish"])


def plant(at, did, is_draft=False, is_same=False):
    """Makes a twin with all that users put around it. Returns the names of these DIDs."""
    own = f"{at.name}-{did.name}"
    parent, content = Did(did.scope, mark(f"above-{own}")), [Did(did.scope, mark(f"in-{own}"))]
    if did.name.startswith("f"):
        at.add_files(did.scope, [did.name], *((1, "00000001") if is_same else (77, "0000004d")))
        foreign_links.collection(at, parent, [did])
        content = []
    elif did.name.startswith("d"):
        foreign_links.collection(at, did, foreign_links.files(at, *content[0].names))
        foreign_links.container(at, parent, [did])
    else:
        foreign_links.container(at, did, [foreign_links.collection(at, content[0], [])])
        foreign_links.container(at, parent, [did])
    has_json = at.engine.dialect.name == "postgresql"
    set_meta(at, did, {"campaign": mark(own), "project": mark(own), **({"note": mark(own)} if has_json else {})})
    if is_draft:
        at.add_open_data(*did.names)
        set_open_data(at, did, doi=f"10.5072/{mark(own)}", **({"meta": {"title": mark(own)}} if has_json else {}))
    at.add_rule(*parent.names)
    return [one.names for one in (did, parent, *content)]


class TwinWorld:
    """Does acts, and checks the invariant after each."""

    def __init__(self, instances, observer=None):
        self.instances, self._observer = {one.name: one for one in instances}, observer
        self.private = {one.name: PrivatePart(one.engine) for one in instances}
        self.twins = {one.name: {} for one in instances}
        """For each instance, the names of its twins, each with the DIDs that were made with it."""
        self.done, self._is_granted, self._frames, self._with_taken_doi = [], False, set(), set()
        self._same_files = set()
        self._removed_by_grantee = set()
        """The rows that cms may lack, since its operator must confirm such removals (R3.4)."""
        atlas = self.instances[HOME]
        atlas.add_scope(SCOPE)
        atlas.publish_dataset(SCOPE, "first", files=1)
        foreign_links.grant(atlas, PEER, SCOPE, ["replica"])
        self._run()

    def play(self, history):
        """Plays acts, all of which must be possible. No node runs between those joined by "+"."""
        for step in history.split(", "):
            for words in step.split(" + "):
                assert self.do(words), f"{words} is not possible"
            self.check()

    def do(self, words):
        """Does an act, and tells whether that was possible."""
        act = acts.parse(words)
        at = self.instances[act.instance]
        if act.verb in _TWINS:
            is_done = self._plant(at, act.verb, *act.dids)
        elif act.verb in USER_ACTS:
            is_done = self._use_rucio(at, act)
        else:
            is_done = getattr(self, f"_{act.verb.replace('-', '_')}")(at, *act.dids)
        self.done += [words] if is_done else []
        return is_done

    def _use_rucio(self, at, act):
        before = facts.rows_at(at)
        is_private = any(did.name in self.twins[at.name] for did in act.dids)
        if is_private or (at.name == OTHER and not self._is_granted) or not acts.is_possible(act, before):
            return False
        if act.verb == "mirror":  # a rule would lock the private content too
            return self._mirror(at, *act.dids)
        with suppress(*REFUSALS):
            USER_ACTS[act.verb](at, *act.dids)
            if act.verb == "doi":
                set_open_data(at, *act.dids, record_id=NAMES.index(act.dids[0].name) + 1)
        after = facts.rows_at(at)
        if at.name == OTHER and act.verb in ("erase", "detach"):
            self._removed_by_grantee |= before - after
        return after != before

    def _mirror(self, at, did):
        with at.bridge.database.reading() as tx:
            if any(one.name in self.twins[at.name] for one in tx.rows.with_content(did)):
                return False
        with suppress(*REFUSALS):
            USER_ACTS["mirror"](at, did)
            return True
        return False

    def _plant(self, at, verb, did):
        # In a shared scope nothing is private, and only the home keeps an equal file to itself.
        if (at.name == OTHER and self._is_granted) or did.name in self.twins[at.name]:
            return False
        if verb == "same-twin" and (at.name != HOME or not did.name.startswith("f")):
            return False
        if verb == "doi-twin":
            return self._take_doi(at, did)
        if did.name in at.names(SCOPE):
            if at.name == HOME or did.name.startswith("f") or at.query("SELECT 1 FROM locks WHERE name LIKE 'f_'"):
                return False
            at.delete_did(*did.names)
        made = plant(at, did, is_draft=verb == "draft-twin", is_same=verb == "same-twin")
        self.watch(at, did.name, made, [did.names] if verb == "same-twin" else [])
        return True

    def _take_doi(self, at, did):
        draft = Did(SCOPE, mark(f"draft-{at.name}-{did.name}"))
        if at.query("SELECT 1 FROM dids_opendata_doi WHERE doi = :doi", doi=acts.value_of("doi", did)):
            return False
        at.add_did(*draft.names, DIDType.DATASET)
        at.add_open_data(*draft.names)
        set_open_data(at, draft, doi=acts.value_of("doi", did), record_id=NAMES.index(did.name) + 1)
        self._with_taken_doi.add(at.name)
        self.watch(at, draft.name, [draft.names])
        return True

    def watch(self, at, name, made, same_files=()):
        self.private[at.name].require_unchanged()
        _run_daemons(at)
        self.twins[at.name][name] = made
        self._same_files.update(same_files)
        self.private[at.name].watch(made, same_files)

    def _give_up(self, at, did):
        """Does what `nsync status` advises."""
        if did.name not in self.twins[at.name] or did.names in self._same_files:
            return False
        made = self.twins[at.name].pop(did.name)
        at.delete_did(*made[1])
        USER_ACTS["reap" if did.name.startswith("f") else "expire"](at, did)
        daemons.run(at, "judge-evaluator")
        self.private[at.name].forget(made)
        self.twins[at.name][f"former {did.name}"] = made
        return True

    def _grant(self, at):
        if self._is_granted:
            return False
        foreign_links.grant(at, OTHER, SCOPE, _GRANTED)
        self._is_granted = True
        self._run()
        return True

    def _withdraw(self, at, did, with_content=False):
        with suppress(ConfigError):
            if str(did) in {fact.name for fact in facts.rows_at(self._observer)}:
                taking(at, did).withdraw("", with_content)
                return True
        return False

    def _withdraw_all(self, at, did):
        return self._withdraw(at, did, with_content=True)

    def _delete_files(self, at, did):
        if did.name not in self._observer.names(SCOPE) and did.name not in self.twins[at.name]:
            return False
        with suppress(ConfigError):
            taking_back = taking(at, did)
            plan = taking_back.confirm_deletion()
            taking_back.withdraw("", with_content=True)
            taking_back.delete_files(plan)
        return True

    def _undo(self, at, did):
        with suppress(ConfigError):
            taking(at, did).undo()
            return True
        return False

    def _audit(self, at):
        ask_for_audit(at)
        return True

    def _repair(self, at):
        at.bridge.repair_drift(None, at.now_ms)
        return True

    # ---- the invariant

    def _run(self):
        instances = list(self.instances.values())
        for at in instances:
            at.now_ms = max(one.now_ms for one in instances)
        settle_and_compare(instances)
        for at in instances:
            at.bridge.update_grants([at.name, "atlas.shared"], at.now_ms)
            at.bridge.retry_parked(at.now_ms)
        cms = self.instances[OTHER]
        if any("is not in this Rucio any more" in reason for reason in cms.parked().values()):
            cms.bridge.repair_drift(None, cms.now_ms)  # what needs an erased row waits for this (R7.6)
            cms.bridge.retry_parked(cms.now_ms)
        settle_and_compare(instances)
        self._observer.now_ms = instances[0].now_ms
        self._observer.fetch(instances[0])
        self._observer.work()

    def check(self):
        """Lets the nodes and Rucio's daemons work, and checks each instance."""
        self._run()
        frames = set(self.instances[HOME].frames()) - self._frames
        self._frames |= frames
        ops = twins.decoded_ops(frames)
        twins.require_no_mark("the log", ops)
        replicas = [op.key for op in ops if isinstance(op, Assert) and isinstance(op.key, Replica)]
        of_twins = [replica for replica in replicas if replica.did.name in self.twins[replica.rse.instance]]
        assert not of_twins, f"the log has the replicas of twins: {of_twins}"
        for name, at in self.instances.items():
            if self.twins[name]:
                _run_daemons(at)
                self.private[name].require_unchanged()
                self._check_readers(at)
            self._require_the_rest(at)

    def _check_readers(self, at):
        with serving(at) as client:
            answers = twins.anonymous_answers(client, [(SCOPE, name) for name in NAMES if name in at.names(SCOPE)])
        twins.require_no_mark(f"a reader at {at.name}", answers)
        files = [name for name in self.twins[at.name] if name.startswith("f")]
        at_own_disk = re.compile(rf"rse-{at.name}/[\w./]*/(f\d)")
        offered = set(files).intersection(at_own_disk.findall(repr(answers)))
        assert not offered, f"a reader at {at.name} gets an address of {offered}"

    def _require_the_rest(self, at):
        """Requires all shared DIDs and links that name no twin. A DOI in local use parks the whole
        changeset (R7.6)."""
        if at.name in self._with_taken_doi:
            return
        exempt = {f"{SCOPE}:{name}" for name in self.twins[at.name]}
        if at.name != PEER:  # only the mirror and its observer keep copies of what has left
            parked = self._observer.parked()
            exempt.update(str(fact) for fact, reason in parked.items() if "left the shared namespace" in reason)
        shared = {fact for fact in facts.rows_at(self._observer) if fact.kind in (DID, LINK)}
        shared -= self._removed_by_grantee if at.name == OTHER else set()
        lacking = [fact for fact in shared - facts.rows_at(at) if exempt.isdisjoint(fact.dids)]
        assert not lacking, f"{at.name} lacks {facts.in_words(lacking)}"


def _run_daemons(at):
    daemons.run(at, "judge-evaluator", "judge-cleaner", "undertaker", "reaper")


def walk(world, seed, steps, release=None):
    """Plays a random history. It begins with twins, and with something to publish. The nodes of an
    older `release` may do the first work."""
    rng = random.Random(seed)
    authors = {name: rng.choice((HOME, OTHER, OTHER)) for name in NAMES}
    of_twins = [
        f"{at}: {verb} {name}"
        for name in NAMES
        for at in (HOME, OTHER, PEER)
        for verb in (*_TWINS[:3], *_TWINS[:3], "give-up", *(["doi-twin"] if name == "d2" else []))
        if at != authors[name]
    ]
    making = [f"{authors[name]}: create {name}" for name in NAMES]
    linking = [f"{authors[link[:2]]}: put {link}" for link in _LINKS.split(", ")]
    publishing = [f"{authors[name]}: {verb} {name}" for name in NAMES[:3] for verb in ("close", "publish")]
    of_authors = [f"{authors[name]}: {verb} {name}" for name in NAMES for verb in ("erase", "set", "unset", "doi")]
    of_writers = [
        act
        for at in (HOME, OTHER)
        for act in each("put", _LINKS, at) + each("set", ", ".join(NAMES), at) + each("suspend", "c1, d1, d2", at)
    ]
    of_authors += [words.replace("put", "detach") for words in linking]
    of_operators = each("withdraw withdraw-all undo delete-files", ", ".join(NAMES))
    upkeep = [f"{at}: {verb}" for at in (HOME, OTHER, PEER) for verb in ("audit", "repair")]
    upkeep += each("mirror", "c1, d1, d2", PEER)
    groups = [of_twins, making, linking, publishing, of_authors, of_writers, of_operators, upkeep]

    start = [*rng.sample(of_twins, 7), "grant", *making, *rng.sample(linking, 4), *publishing[rng.choice((0, 2)) :]]
    try:
        for words in start:
            if world.do(words) and rng.random() < 0.15 and release is None:
                _check(world)
        if release is not None:
            _begin_with(release, world, rng)
        _check(world)
        for _ in range(steps):
            while not world.do(rng.choice(rng.choice(groups))):
                pass
            _check(world)
    except AssertionError as error:
        raise AssertionError(f"{error}\nafter: {' + '.join(world.done).replace(' + , +', ',')}") from error


def _begin_with(release, world, rng):
    """The release parks the twins, and withdraws a DID. After the upgrade, the operator tries to
    delete each twin before any node has run."""
    atlas, instances = world.instances[HOME], list(world.instances.values())
    with worked_by(release, instances) as old:
        settle(instances)
        if shared := [name for name in NAMES if Did(SCOPE, name) in atlas.catalogue()]:
            name = rng.choice([name for name in shared if name in world.twins[HOME]] or shared)
            old(atlas, "withdraw", SCOPE, name)
            settle(instances)
            world.done.append(f"({release}: withdraw {name})")
    for name in sorted(world.twins[HOME].keys() & set(shared)):
        world.do(f"delete-files {name}")


def _check(world):
    world.check()
    world.done.append(",")


@contextmanager
def twin_world(prepared, directory):
    """Yields a world on copies of prepared databases."""
    (directory / "observer").mkdir()
    with (
        prepared.copied(directory) as instances,
        copied(prepared.server, prepared.places[PEER], directory / "observer", PEER, []) as observer,
    ):
        yield TwinWorld(instances, observer)
