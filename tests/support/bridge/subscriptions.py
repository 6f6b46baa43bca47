"""Makes subscriptions and rules on the private data of cms."""

from __future__ import annotations

import json

from rucio.common.types import InternalScope
from rucio.core import rule, subscription

from tests.support.databases.instances import ROOT

SCOPE = "cms.private"
ALL_TAPES = {"copies": "*", "rse_expression": "rse_type=TAPE"}


def subscribe(session, *rules, name="custodial", account=ROOT, split_rule=False):
    did_filter = json.dumps({"scope": [SCOPE], "split_rule": split_rule})
    with_activity = json.dumps([{"activity": "User Subscriptions", **values} for values in rules])
    subscription.add_subscription(name, account, did_filter, with_activity, "why", session=session)


def add_private_dataset(at, name):
    at.add_did(SCOPE, name)
    at.add_files(SCOPE, [f"{name}.f"])
    at.attach(SCOPE, name, [(SCOPE, f"{name}.f")])


def add_rule(at, name, expression, **options):
    with at.session() as session:
        dids = [{"scope": InternalScope(SCOPE), "name": name}]
        return rule.add_rule(dids, ROOT, 1, expression, "ALL", None, None, False, None, **options, session=session)[0]
