"""Plays histories in which other members' names collide with the private part of a site that
follows (R7.27).

atlas is the home of c1, d1, d2, f1 and f2. It makes d4 and f4 in the site's scope, under a grant.
The site has published d3 with f3. The acts of atlas are `create`, `put`, `detach`, `publish`,
`suspend`, `set`, `doi`, `remove` and `withdraw`. Those of the site are:

    twin d1         a private DID with marked values, content, a parent and a rule
    draft-twin d1   the same as a draft, with a marked DOI and document
    same-twin f1    a private file with the size and checksum of the shared one
    doi-twin d1     a private draft of another name, with the DOI and record id of d1
    note d1         a private JSON key at the foreign DID
    use f1          a user's closed collections around the foreign DID, whose files a rule keeps
    end-rules       the end of those rules
    add-secret      a private file in d3; `drop-secret` takes it out
    hide, show      the suspension of d3 and its end, each with an import

A twin that comes after the shared DID takes the place of its row, which the users erase first.
"""

from __future__ import annotations

import random
import warnings
from itertools import count
from unittest.mock import patch

import flask
from rucio.common.types import InternalAccount
from rucio.core import did as core_did
from rucio.core import opendata
from rucio.db.sqla import models
from rucio.web.rest.flaskapi.v1 import opendata as opendata_routes
from rucio.web.rest.flaskapi.v1 import opendata_public
from sqlalchemy import delete, select

import nsync
from nsync.follower.rounds import Follower
from tests.support.follower.site import ROUNDS_MAX, VO, withdrawal
from tests.support.histories import twins
from tests.support.histories.twins import PrivatePart, mark
from tests.support.histories.worlds import each
from tests.support.programs.postgres import SCHEMA

FOREIGN, GRANTED = ("c1", "d1", "d2", "f1", "f2"), ("d4", "f4")
LINKS = "c1 d1, c1 d2, c1 d3, c1 d4, d1 f1, d1 f2, d1 f3, d2 f1, d2 f2, d2 f4, d4 f4"
OWN, OWN_FILE, SECRET = "ska.open:d3", "ska.open:f3", f"ska.open:{mark('in-d3')}"
ROOT = InternalAccount("root", vo=VO)


def full(name):
    return f"{'atlas' if name in FOREIGN else 'ska'}.open:{name}"


def _doi(name):
    return {"doi": f"10.5072/{name}", "record_id": (*FOREIGN, *GRANTED).index(name) + 1}


class TwinSite:
    """Does acts, and checks the invariant after each step."""

    def __init__(self, site, bulk=5000):
        self.site, self.done = site, []
        self._follower, self._private = Follower(site.sidecar, VO, bulk=bulk), PrivatePart(site.engine, SCHEMA)
        self._twins, self._notes, self._used, self._rules, self._numbers = set(), set(), set(), [], count()
        server = flask.Flask(__name__)
        server.register_blueprint(opendata_public.blueprint())
        self._client = server.test_client()
        with site.session() as session:
            models.RSEAttrAssociation(rse_id=site.rse_id("DISK"), key="OpenData", value=True).save(session=session)
        site.add_copies(OWN_FILE, SECRET)
        site.collect(OWN, "DATASET", OWN_FILE)
        site.make_public(OWN)
        shared = [nsync.dataset(OWN), nsync.file(OWN_FILE, 10, "00000001"), nsync.attach(OWN, OWN_FILE)]
        self._import(shared, nsync.opendata(OWN, "PUBLIC"), nsync.grant("atlas", "ska.open", "write", "publish"))
        site.follow(nsync.dataset("atlas.open:first"))

    def play(self, history):
        """Plays acts, all of which must be possible. No round runs between those joined by "+"."""
        for step in history.split(", "):
            for words in step.split(" + "):
                assert self.do(words), f"{words} is not possible"
            self.check()

    def do(self, words):
        """Does an act, and tells whether that was possible."""
        verb, *names = words.split()
        is_done = getattr(self, f"_{verb.replace('-', '_')}")(*names) is not False
        self.done += [words] if is_done else []
        return is_done

    # ---- what atlas does

    def _publishes(self, names, *said):
        self.site.atlas.pull(self.site.sidecar)
        if not all(full(name) in self.site.atlas for name in names):
            return False
        with warnings.catch_warnings():
            warnings.simplefilter("ignore", nsync.NoEffectWarning)
            self.site.publish(*said, strict=False)
        return True

    def _create(self, name):
        did = full(name)
        if did in self.site.atlas:
            return False
        if name.startswith("f"):
            return self._publishes([], nsync.file(did, 10, "00000001"), nsync.replica(did, "DISK"))
        return self._publishes([], nsync.dataset(did) if name.startswith("d") else nsync.container(did))

    def _put(self, parent, child):
        return self._publishes([parent, child], nsync.attach(full(parent), full(child)), nsync.close(full(parent)))

    def _detach(self, parent, child):
        return self._publishes([parent, child], nsync.detach(full(parent), full(child)))

    def _publish(self, name):
        return self._publishes([name], nsync.opendata(full(name), "PUBLIC", meta={"title": name}, republish=True))

    def _suspend(self, name):
        return self._publishes([name], nsync.opendata(full(name), "SUSPENDED"))

    def _set(self, name):
        return self._publishes([name], nsync.set_metadata(full(name), {"campaign": name, "colour": name}))

    def _doi(self, name):
        return self._publishes([name], nsync.opendata(full(name), **_doi(name)))

    def _remove(self, name):
        return self._publishes([name], nsync.remove(full(name)))

    def _withdraw(self, name):
        return self._publishes([name], withdrawal(name)[1], nsync.remove(full(name)))

    # ---- what the site does

    def _import(self, *said):
        self.site.sidecar.pull(self.site.atlas)
        self.site.sidecar.publish(*said)

    def _has(self, did):
        with self.site.session() as session:
            return session.get(models.DataIdentifier, tuple(self.site.key(did).values())) is not None

    def _watch(self, *dids):
        self._private.require_unchanged()
        self.site.run_daemons()
        self._private.watch((self.site.key(did)["scope"].internal, self.site.key(did)["name"]) for did in dids)

    def _twin(self, name, size=77, is_draft=False):
        site, did = self.site, full(name)
        if name in self._twins or (self._has(did) and not self._erase_foreign_row(name)):
            return False
        parent, content = (f"ska.open:{mark(f'{place}-{name}')}" for place in ("above", "in"))
        if name.startswith("f"):
            site.add_copies(did, size=size)
        elif name.startswith("d"):
            site.add_copies(content)
            site.collect(did, "DATASET", content)
        else:
            site.collect(content, "DATASET", SECRET)
            site.collect(did, "CONTAINER", content)
        site.collect(parent, "DATASET" if name.startswith("f") else "CONTAINER", did)
        with site.session() as session:
            for key in ("campaign", "colour"):
                core_did.set_metadata(**site.key(did), key=key, value=mark(name), session=session)
        if is_draft:
            self._draft(did, doi=f"10.5072/{mark(name)}", meta={"title": mark(name)})
        site.add_rule(parent)
        self._twins.add(name)
        return self._watch(did, parent, content)

    def _erase_foreign_row(self, name):
        """Erases a DID that no user has built upon."""
        if name in self._notes | self._used:
            return False
        key = self.site.key(full(name))
        with self.site.session() as session:
            for table in reversed(models.BASE.metadata.sorted_tables):
                for prefix in ("", "child_"):
                    if f"{prefix}scope" in table.c and f"{prefix}name" in table.c:
                        session.execute(delete(table).filter_by(**{prefix + part: key[part] for part in key}))
        return True

    def _draft_twin(self, name):
        return self._twin(name, is_draft=True)

    def _same_twin(self, name):
        return name.startswith("f") and self._twin(name, size=10)

    def _draft(self, did, **values):
        with self.site.session() as session:
            opendata.add_opendata_did(**self.site.key(did), session=session)
            opendata.update_opendata_did(**self.site.key(did), **values, session=session)

    def _doi_twin(self, name):
        draft = f"ska.open:{mark(f'draft-{name}')}"
        with self.site.session() as session:
            if session.scalar(select(models.OpenDataDOI.doi).filter_by(doi=_doi(name)["doi"])):
                return False
            core_did.add_did(**self.site.key(draft), did_type="DATASET", account=ROOT, session=session)
        self._draft(draft, **_doi(name))
        return self._watch(draft)

    def _note(self, name):
        if name in self._twins or not self._has(full(name)):
            return False
        with self.site.session() as session:
            core_did.set_metadata(**self.site.key(full(name)), key="note", value=mark(name), session=session)
        return self._notes.add(name)

    def _use(self, name):
        site, did, number = self.site, full(name), next(self._numbers)
        if name in self._twins or not self._has(did):
            return False
        files = [did] if name.startswith("f") else list(map(full, site.content(did)))
        if not files or not all(any("atlas.example.org" in url for url in site.urls(file)) for file in files):
            return False
        site.add_copies(*files)
        self._used.update((name, *site.content(did)))
        self._rules.append(site.add_rule(did))
        inputs, thesis = (f"ska.open:{mark(f'{what}-{number}')}" for what in ("inputs", "thesis"))
        site.collect(inputs, "DATASET", *files)
        site.collect(thesis, "CONTAINER", inputs)
        return self._watch(inputs, thesis)

    def _end_rules(self):
        if not self._rules:
            return False
        while self._rules:
            self.site.end_rule(self._rules.pop())
        return True

    def _has_secret(self):
        return len(self.site.content(OWN)) > 1

    def _add_secret(self):
        return not self._has_secret() and self.site.collect(OWN, "DATASET", SECRET)

    def _drop_secret(self):
        return self._has_secret() and self.site.detach(OWN, SECRET)

    def _hide(self, state="SUSPENDED"):
        if self.site.state(OWN) == state:
            return False
        self.site.set_state(OWN, state)
        return self._import(nsync.opendata(OWN, state, republish=state == "PUBLIC"))

    def _show(self):
        return self._hide("PUBLIC")

    # ---- the invariant

    def check(self):
        """Checks the readers after each round, and the rows after the last one and the daemons."""
        for number in range(ROUNDS_MAX):
            has_more = self._follower.round(retry=number == 1).has_more
            self._check_readers()
            if number and not has_more:
                break
        assert not has_more, "the follower does not end"
        self.site.run_daemons()
        self._private.require_unchanged()
        assert all(self.site.metadata(full(name), "JSON")["note"] == mark(name) for name in self._notes)
        self._require_the_rest()
        self.done.append(",")

    def _check_readers(self):
        """d3 is left out: its own users have put the secret there."""
        with patch.object(opendata_routes, "DEFAULT_VO", VO):
            names = [tuple(full(name).split(":")) for name in (*FOREIGN, *GRANTED)]
            answers = twins.anonymous_answers(self._client, names, of_nsync=False)
        twins.require_no_mark("a reader", answers)
        hidden = self._twins | ({"f3"} if self.site.state(OWN) == "SUSPENDED" else set())
        offered = [name for name in hidden for answer in answers.values() if f'/{name}"' in answer]
        assert not offered, f"a reader gets an address of {offered}"

    def _require_the_rest(self):
        """Requires each PUBLIC collection that has nothing in it with which the site has a part."""
        atlas, troubled = self.site.atlas, {*self._twins, *GRANTED}
        if self._has_secret() or self.site.state(OWN) == "SUSPENDED":
            troubled |= {"d3", "f3"}
        for did, _ in [] if self._rules else atlas.dids("atlas.open", "PUBLIC"):
            files = sorted(file.name for file, _ in atlas.files(did))
            if troubled.isdisjoint([did.name, *files, *(child.name for child, _ in atlas.content(did))]):
                found = self.site.state(did.name), sorted(set(self.site.listed_to_anybody(did.name)))
                assert found == ("PUBLIC", files), f"a reader gets {found} of {did}"


def walk(world, seed, steps):
    """Plays a random history. It begins with twins, and with something to publish."""
    rng, names = random.Random(seed), ", ".join((*FOREIGN, *GRANTED))
    of_twins = each("twin draft-twin same-twin", names) + each("doi-twin", "c1, d1, d2")
    publishing = each("publish", "c1, d1, d2, d4")
    of_users = each("use", "d1, d2, f1, f2") + each("note", "d1, f1") + ("end-rules",) * 4
    of_curators = ("add-secret", "drop-secret", "hide", "show")
    of_home = each("create set", names) + each("doi suspend", "c1, d1, d2")
    taking_back = each("remove withdraw", ", ".join(FOREIGN)) + each("detach", LINKS)
    groups = [of_twins, publishing + each("put", LINKS), of_users, of_curators, of_home, taking_back]
    start = [*rng.sample(of_twins, 3), *each("create", names), *rng.sample(each("put", LINKS), 6), *publishing]
    try:
        for words in start:
            world.do(words)
        world.check()
        for _ in range(steps):
            while not world.do(rng.choice(rng.choice(groups))):
                pass
            world.check()
    except AssertionError as error:
        raise AssertionError(f"{error}\nafter: {' + '.join(world.done).replace(' + , +', ',')}") from error
