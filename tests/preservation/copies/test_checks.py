"""Tests the advice that `nsync status` gives for a dataset with too few copies."""

from __future__ import annotations

from unittest.mock import Mock

from nsync.core.namespace import fields
from nsync.core.namespace.keys import Did
from nsync.preservation.copies import checks
from nsync.rucio_bridge.copies.tables import DISK, Holding, PublicDataset, RseHolding


def test_the_grant_is_for_the_organisation_that_the_advice_names():
    whole = RseHolding("cms", "DISK", is_tape=False, files=3, bytes=30)
    spare = RseHolding("cms-spare", "DISK", is_tape=False, files=0, bytes=0, ungranted=3)
    holdings = (
        Holding("cms", 3, 30, True, DISK, None, (whole, spare)),
        Holding("belle2", 0, 0, False, DISK, None, (spare._replace(instance="belle2"),)),
    )
    dataset = PublicDataset(Did("atlas.open", "d"), fields.DATASET, "atlas", files=3, copies=1, holdings=holdings)
    settings = Mock(copies_min=2, charter=Mock(organisations=[]), me=Mock(organisation="atlas"))

    advice = checks._advice(dataset, settings)

    assert advice.startswith("belle2 has replicas that do not count without a grant")
    assert advice.endswith("nsync grant add belle2 atlas.open replica")
