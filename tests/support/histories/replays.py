"""Lists histories that have once failed, or that a simpler rule would fail: for each world, the
promise and its history."""

from __future__ import annotations

from collections.abc import Mapping

REPLAYS: Mapping[str, Mapping[str, str]] = {
    "dataset": {
        "a new dataset does not inherit PUBLIC from an erased one": "erase d1, create d1",
        "nor do its files": "erase d1, create d1, run, attach d1 f2, close d1",
        "an audit shares no withdrawn content": "reopen d1, run, withdraw d1, audit",
        "a close counts though a reopening follows": "reopen d1, attach d1 f2, run, close d1, reopen d1",
        "an undo shows in a reopened record": "withdraw f1, reopen d1, run, undo f1",
        "a withdrawn file leaves during an upload": "create f3, withdraw f1",
        "a shown link is not late": "detach d1 f1, reopen d1, attach d1 f1",
        "unless its file was made again": "reopen d1, erase f1, create f1, attach d1 f1",
    },
    "container": {
        "nothing enters after a suspension": "suspend c1, attach d1 f2",
        "a dataset that is made again is late": "erase d1, erase d1, create d1, reopen c1, attach c1 d1",
        "a withdrawal shares no file": "attach d1 f2, withdraw c1",
    },
    "two": {
        "a detached file does not come back": "reopen d1, attach d1 f2, run, detach d1 f2, close d1",
        "a file moves between records": "reopen d1, run, attach d1 f2, run, detach d2 f2, run, close d1",
        "readers at the home get no late link": "reopen d1, attach d1 f2",
    },
    "shared-two": {
        "a peer keeps no state of erased records": "erase d1, create d1, erase d2, create d2",
    },
    "grantee": {
        "a grantee's reopening does not swallow the close": "reopen d1, attach d1 f2, cms: reopen d1, close d1",
        "a grantee's accepted file is not late": "cms: reopen d1, cms: attach d1 f3, cms: close d1, reopen d1",
        "an audit does not repeat a grantee's close": "cms: reopen d1, run, cms: close d1",
        "a grantee's close counts though a reopening follows": (
            "cms: reopen d2, cms: attach d2 f3, cms: close d2, cms: reopen d2"
        ),
        "a grantee's late link outlives an audit": "cms: reopen d1, cms: attach d1 f3, audit, cms: close d1",
    },
    "heir": {
        "an heir without shared scopes retracts nothing": "detach d1 f1, audit, atlas-2: reopen d2",
        "the links that an heir has received are not late": "reopen d1, attach d1 f2, close d1, atlas-2: reopen d1",
    },
    "mixed": {
        "a container arrives with both types": "reopen c1, attach c1 c2, close c1",
        "and returns with both": "reopen c1, attach c1 c2, close c1, withdraw c1, undo c1",
    },
    "unshared": {
        "an unshared scope stays": "audit, set f1, suspend c1, run, detach d1 f1",
    },
    "stranger": {
        "a foreign link waits for its child": "publish d2, withdraw d2, audit, undo d2",
    },
    "grantee-daemons": {
        "a lifetime erases no record": "cms: expire d4, audit, repair",
        "a lost file stays in its record": "grant-remove, cms: lose f3, cms: reap f4",
        "a file outside open data leaves": "cms: detach d2 f3, cms: reap f3, cms: reap f5",
    },
    "granted-mirror": {
        "a repair lifts no local suspension": "cms: suspend d2, repair",
    },
    "grants": {
        "a grant that returns publishes no edit": "revoke, cms: set f1, cms: create f4, cms: put d2 f4, grant-write",
        "nor a wider one": "cms: suspend d2, cms: detach d2 f2, grant-publish, grant-remove, restart, cms: unset d2",
    },
    "restore": {
        "restored links are not late": "reopen d1, attach d1 f2, close d1, restore, reopen d1",
        "outdated rows retract nothing": "publish d2, attach c1 d2, close c1, publish c1, restore",
        "leftover rows share nothing": "detach d1 f1, restore, reopen d1, run, close d1",
    },
    "limit": {
        "nothing stays paused below a suspension": "reopen c1, attach c1 d2, close c1, run, suspend c1",
    },
    "parts": {
        "an undo begins during the withdrawal": "begin-withdrawal d1, begin-undo d1",
    },
    "upgrade": {
        "a signed late link stays hidden": "withdraw f1, reopen d1, attach d1 f2, run, upgrade, undo f1",
        "a signed late link shows at the close": "reopen d1, attach d1 f2, run, upgrade, close d1",
        "a signed link shows though a reopening follows its close": "reopen d1, attach d1 f2, run, close d1, reopen d1",
        "a detached late link stays away": "reopen d1, attach d1 f2, run, detach d1 f2, run, upgrade, close d1",
    },
}
