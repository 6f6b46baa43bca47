"""Lists command lines of Rucio's client that use each of its commands and options, by what a guest
must get. `tests.support.web.stock_world` has the data that they name.

    {s}       the shared scope, in which the guest has the grant `write`
    {n}       a new beginning of names, for each user and case
    {me}      the user's account
    {rule}    the id of the user's rule on a DID that begins with {n}

All but the last command of a case prepare it.
"""

from __future__ import annotations

UPLOAD = "upload --rse LENT --scope {s}"
OWN_FILE = f"{UPLOAD} {{n}}.txt"
OWN_DATASET = f"{OWN_FILE} {{s}}:{{n}}"
_IN_DATASET_OF_HOST = f"{OWN_FILE} {{s}}:inbox"
_RULE = "rule add {s}:{n}.txt --copies 1 --rses SECOND"

READING = [
    "ping",
    "did list {s}:*",
    "did list {s}:o* --short",
    "did list {s}:* --filter type=file,bytes>3",
    "did list {s}:* --filter colour=red --short",
    "did list {s}:open.f0 --parent",
    "did show {s}:open {s}:record {s}:all {s}:open.f0 {s}:a/b+c",
    "did content list {s}:open {s}:all",
    "did content list {s}:all --short",
    "did metadata list {s}:record",
    "did metadata list {s}:open --plugin JSON",
    "did metadata list {s}:open --plugin ALL",
    "did update {s}:open --touch --rse LENT",
    "replica list file {s}:all",
    "replica list file {s}:open --all-states --sort random --human false",
    "replica list file {s}:open --pfns --rses SECOND --domain wan",
    "replica list file {s}:open --domain all --metalink",
    "replica list file {s}:open --protocols file",
    "replica list file {s}:open --missing --rses SECOND",
    "replica list file {s}:record --rses LENT --link /LENT/:/mounted/",
    "replica list file {s}:packed",
    "replica list file {s}:packed --no-resolve-archives",
    "replica list dataset {s}:open",
    "replica list dataset {s}:open --deep --csv --long",
    "replica list dataset {s}:a/b+c --deep",
    "replica list dataset {s}:unpacked --deep",
    "download {s}:open",
    "download {s}:all --dir there --no-subdir --ndownloader 1 --replica-selection random",
    "download {s}:open --rses SECOND --protocol file --impl posix --ignore-checksum",
    "download {s}:open --nrandom 9",
    "download open --scope {s} --check-local-with-filesize-only --transfer-timeout 60 --transfer-speed-timeout 1",
    "download --scope {s} --filter bytes=3",
    "download {s}:open.f0 --pfn file://localhost{storage}/LENT/{s}/open.f0",
    "download --metalink {metalink}",
    "download {s}:packed --archive-did {s}:archive.zip",
    "download {s}:packed --no-resolve-archives --no-show-download-exceptions",
    "download {s}:open --aria true",
    "download {s}:open.f0 --trace-appid a --trace-dataset d --trace-datasetscope s --trace-eventtype e --trace-pq q"
    " --trace-taskid t --trace-usrdn u",
    "opendata did list",
    "opendata did list --state public --short",
    "opendata did list --public",
    "opendata did show {s}:record --meta",
    "opendata did show {s}:record --files --public",
    "rse list",
    "rse list --rses LENT|SECOND --csv",
    "scope list",
    "scope list --csv",
]
"""A guest and a local user get the same, and private data change nothing for the guest."""

FAILING = ["download {s}:open --aria true"]
"""Those of them that log an error for a local user too: the tests do not start aria2c."""

WRITING = [
    ["did add {s}:{n} --type dataset --monotonic --lifetime 600"],
    ["did add {s}:{n} --type container"],
    [OWN_DATASET, "did update {s}:{n} --close"],
    [OWN_DATASET, "did update {s}:{n} --close", "did update {s}:{n} --open"],
    ["did add {s}:{n} --type dataset", "did content add --to-did {s}:{n} {s}:open.f0 {s}:open.f1"],
    ["did add {s}:{n} --type dataset", "did content add --to-did {s}:{n} --from-file dids.list"],
    [OWN_DATASET, "did metadata set {s}:{n} --key campaign --value mc23"],
    [OWN_DATASET, "did metadata set {s}:{n} --key shape --value round"],
    [OWN_FILE],
    [f"{OWN_DATASET} --lifetime 600 --summary --protocol file --transfer-timeout 60"],
    [f"{OWN_FILE} --expiration-date 2100-01-01-00:00:00 --register-after-upload"],
    [f"{OWN_FILE} --lfn {{n}}.other --guid {{guid}}"],
    [f"{OWN_FILE} --no-register"],
    [f"{OWN_FILE} --pfn file://localhost{{storage}}/LENT/{{n}}.txt"],
    [f"{UPLOAD} --recursive {{n}}.tree"],
    [f"{UPLOAD} --recursive {{n}}.tree", "replica list dataset {s}:{n}.leaf --deep"],
    [OWN_FILE, f"{_RULE} --lifetime 600 --grouping NONE --notify Y --activity 'User Subscriptions' --comment why"],
    [OWN_FILE, _RULE, f"{_RULE} --account {{me}} --locked false --skip-duplicates"],
    [OWN_FILE, "rule show {rule}"],
    # She takes back what she has added.
    [OWN_DATASET, "did content remove --from-did {s}:{n} {s}:{n}.txt"],
    [_IN_DATASET_OF_HOST, "did content remove --from-did {s}:inbox {s}:{n}.txt"],
    [
        "did add {s}:{n} --type container",
        "did content add --to-did {s}:{n} {s}:open",
        "did content remove --from-did {s}:{n} {s}:open",
    ],
    [OWN_DATASET, "did metadata set {s}:{n} --key shape --value round", "did metadata unset {s}:{n} --key shape"],
    [OWN_DATASET, "did remove {s}:{n} {s}:{n}.txt"],
    [OWN_DATASET, "did remove {s}:{n}", "did remove {s}:{n} --undo"],
    [OWN_FILE, "rule remove {rule}"],
]
"""A guest and a local user get the same, and leave the same rows and files."""

OWN_VIEW = {
    "whoami": "guest-cms",
    "account show {me}": "guest-cms",
    "account limit list {me}": "RSE EXPRESSION",
    "account limit list {me} --rse LENT": "| LENT ",
    "rule list --account {me} --csv": ",guest-cms,{s}:{n}.txt,OK",
    "scope list --account {me}": "no scopes found",
    "rse attribute list LENT": "OpenData: True",
}
"""These are about the user's account, or about attributes of which only some are shared. Each has a
text that the guest must get."""

_SUBSCRIPTION = "name --filter {{}} --rule [] --comment why --lifetime 1 --account {me} --priority 1"
REFUSED = [
    "account add bob USER --email bob@example.org",
    "account list --type USER --id x --filter a=b --csv",
    "account show root",
    "account remove root",
    "account update {me} --email me@example.org",
    "account update root --ban",
    "account attribute list {me}",
    "account attribute set {me} --key admin --value True",
    "account attribute unset {me} --key nsync_guest",
    "account limit list root",
    "account limit set {me} --rse LENT --bytes 1TB --locality global",
    "account limit unset {me} --rse LENT --locality local",
    "account identity list {me}",
    "account identity add {me} --type USERPASS --id me --email me@example.org --password word",
    "account identity remove root --type USERPASS --id ddmlab",
    "config list --section a --key b",
    "config set --section a --key b --value c",
    "config unset --section a --key b",
    "did list {s}:all --recursive",
    "did content history {s}:open",
    "download {s}:open --allow-tape",
    "download {s}:open --nrandom 1001",
    "lifetime-exception add --input-file dids.list --reason why --expiration 2100-01-01",
    "opendata did add {s}:open",
    "opendata did remove {s}:record",
    "opendata did show {s}:record --files --download-urls",
    "opendata did update {s}:record --meta {{}} --state suspended --doi 10.5072/X --record-id 1",
    "replica list file {s}:open --domain lan",
    "replica list dataset {s}:all",
    "replica list dataset {s}:open {s}:record",
    "replica list dataset --rse LENT",
    "replica remove {s}:open.f0 --rse LENT",
    "replica state list suspicious --rses LENT --younger-than 2020-01-01T00:00:00 --n-attempts 1",
    "replica state update bad {s}:open --reason why --collection",
    "replica state update bad dids.list --reason why --as-file",
    "replica state update bad dids.list --reason why --lfn --scope {s} --rse LENT",
    "replica state update unavailable pfns.list --reason why --as-file --duration 60",
    "rse show LENT",
    "rse add NEW --non-deterministic",
    "rse remove LENT",
    "rse update LENT --key city --value Geneva",
    "rse attribute set LENT --key a --value b",
    "rse attribute unset LENT --attribute OpenData",
    "rse distance show LENT SECOND",
    "rse distance set LENT SECOND --distance 1 --bidirectional",
    "rse distance unset LENT SECOND --bidirectional",
    "rse limit set LENT --limit MinFreeSpace 1",
    "rse limit unset LENT --limit MinFreeSpace",
    "rse protocol add LENT --hostname localhost --scheme root --prefix / --port 1 --impl x --domain-json {{}}"
    " --extended-attributes-json {{}}",
    "rse protocol remove LENT --scheme file --hostname localhost --port 1",
    "rse qos add LENT --policy fast",
    "rse qos remove LENT --policy fast",
    "rse qos list LENT",
    "rule add {s}:open --copies 1 --rses SECOND",
    *(
        f"{_RULE} {option}"
        for option in (
            *("--weight w", "--locked true", "--source-rses LENT", "--ask-approval", "--asynchronous"),
            *("--delay-injection 60", "--account root"),
        )
    ),
    "rule remove {rule} --purge-replicas",
    "rule remove {s}:{n}.txt --rses LENT --all --account root",
    "rule show {rule} --examine",
    "rule history {s}:open",
    "rule move {rule} --rses SECOND --activity Express --source-rses LENT",
    "rule update {rule} --lifetime 1 --locked true --source-rses LENT --activity Express --comment why --account root"
    " --stuck --cancel-requests --priority 5 --child-rule-id none --boost-rule",
    "rule update {rule} --suspend",
    "rule list --did {s}:open",
    "rule list --did {s}:open --traverse",
    "rule list --file {s}:open.f0",
    "rule list --account root",
    "rule list --subscription name",
    "scope add atlas.new --account {me}",
    "scope list --account root",
    "scope update {s} --account {me}",
    f"subscription add {_SUBSCRIPTION}",
    f"subscription update {_SUBSCRIPTION}",
    "subscription show name --account {me} --long",
    "subscription list --account {me} --long",
    "subscription touch {s}:open",
]
"""A guest is told where the command works, and nothing is written. She has uploaded {n}.txt."""

NOT_SENT = {
    # These say how to log in, and how to print. `nsync login` has tests of its own.
    "": "--account --auth-host --auth-strategy --ca-certificate --certificate --client-key --config --hostname"
    " --oidc-audience --oidc-issuer --oidc-polling --oidc-refresh-lifetime --oidc-scope --robot --timeout --user-agent"
    " --user --password --vo --verbose --version --no-pager",
    "upload": "--impl",  # the client accepts no value for it
    "replica state update quarantine": "--as-file --rse",  # the client only says that it lacks this command
}
"""The options that change no request of a command, by command."""
