"""Tests that RSE expressions can tell foreign disk from foreign tape, if the site wants (R7.4)."""

import pytest
from rucio.common.config import get_config
from rucio.db.sqla.constants import RSEType

from nsync.core.namespace.keys import Rse
from nsync.monitoring.checks.storage import underived_istape
from nsync.rucio_access.tables import istape
from nsync.rucio_access.tables.rse_expressions import RseExpressions
from tests.support.bridge import storage
from tests.support.bridge.drift import diff, repair_all
from tests.support.bridge.subscriptions import subscribe
from tests.support.databases.instances import settle


def share(atlas, cms):
    atlas.publish_dataset("atlas", "d")
    storage.add_rse(atlas, storage.protocol("https"))
    storage.copy(atlas)
    settle([atlas, cms])


def selected_by(at):
    """Returns the expressions, of Rucio's client and of ServiceX, that select the foreign RSE."""
    expressions = {"tape": "istape=true", "disk": "istape=False\\type=SPECIAL"}
    with at.session() as session:
        select = RseExpressions(session).select
        return [kind for kind, text in expressions.items() if "ATLAS_SE" in [rse["rse"] for rse in select(text)]]


@pytest.mark.parametrize(
    ("rse_type", "stated", "without", "derived"),
    [
        (RSEType.DISK, None, [], ["disk"]),
        pytest.param(RSEType.TAPE, None, [], ["tape"], marks=pytest.mark.long),
        pytest.param(RSEType.TAPE, True, ["tape"], ["tape"], marks=pytest.mark.long),
        (RSEType.DISK, True, ["tape"], ["tape"]),
    ],
)
def test_the_option_adds_and_removes_only_what_the_home_has_not_set(either_pair, rse_type, stated, without, derived):
    atlas, cms = either_pair
    storage.restart(atlas, derive_istape=True)  # that publishes nothing
    share(atlas, cms)
    storage.update(atlas, rse_type=rse_type)
    storage.set_attribute(atlas, "istape", stated)
    settle([atlas, cms])
    for option, expected in ((False, without), (True, derived), (None, derived), (False, without)):
        storage.restart(cms, derive_istape=option)
        assert (selected_by(cms), diff(cms)[0], cms.parked()) == (expected, [], {})
    assert not diff(atlas)[0]


def test_a_derived_value_follows_the_home_and_is_repaired(either_pair):
    atlas, cms = either_pair
    storage.restart(cms, derive_istape=True)
    share(atlas, cms)
    assert selected_by(cms) == ["disk"]
    storage.update(atlas, rse_type=RSEType.TAPE)
    for stated, expected in ((None, ["tape"]), (False, ["disk"]), (None, ["tape"])):
        storage.set_attribute(atlas, "istape", stated)
        settle([atlas, cms])
        assert selected_by(cms) == expected
    storage.set_attribute(cms, "istape", None, "ATLAS_SE")
    assert diff(cms)[0]
    repair_all(cms)
    assert (selected_by(cms), diff(cms)[0]) == (["tape"], [])


@pytest.mark.parametrize(("value", "options"), [(False, [False]), (True, [True, False])])
def test_a_restart_leaves_the_value_of_the_operator(sqlite_pair, value, options):
    atlas, cms = sqlite_pair
    share(atlas, cms)
    storage.set_attribute(cms, "istape", value, "ATLAS_SE")
    for option in options:
        storage.restart(cms, derive_istape=option)
        assert selected_by(cms) == ["tape" if value else "disk"]


@pytest.mark.parametrize("is_new", [True, False])
def test_a_derived_value_waits_for_the_subscription_that_it_would_break(either_pair, is_new):
    atlas, cms = either_pair
    with cms.session() as session:
        subscribe(session, {"copies": "*", "rse_expression": "DISK|istape=False"})
    storage.restart(cms, derive_istape=is_new)
    share(atlas, cms)
    storage.restart(cms, derive_istape=True)
    assert "would break subscription custodial" in cms.parked()[Rse("atlas", "SE")]
    assert selected_by(cms) == []
    cms.edit("UPDATE subscriptions SET state = 'I'")
    cms.bridge.retry_parked(cms.now_ms)
    assert (selected_by(cms), cms.parked()) == (["disk"], {})


def test_a_site_uses_istape_in_its_own_rses_or_its_subscriptions(either_pair):
    def is_used(at):
        with at.engine.connect() as connection:
            return istape.is_used(connection)

    atlas, cms = either_pair
    share(atlas, cms)
    storage.set_attribute(atlas, "istape", False)
    settle([atlas, cms])
    assert (is_used(atlas), is_used(cms)) == (True, False)
    with cms.session() as session:
        subscribe(session, {"copies": 1, "rse_expression": "*\\istape"})
    assert is_used(cms)


def test_doctor_suggests_the_option_until_it_is_set(sqlite_pair, monkeypatch):
    with storage.subject_of(sqlite_pair[1]) as subject:
        monkeypatch.setitem(get_config()["nsync"], "derive_istape", "false")
        assert not list(underived_istape(subject))
        monkeypatch.delitem(get_config()["nsync"], "derive_istape")
        (fault,) = underived_istape(subject)
    assert "uploads by expression and BB8" in fault.text
