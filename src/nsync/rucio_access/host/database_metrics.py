"""Counts what the bridge does, with Rucio's own metrics: for Prometheus, and for statsd if
[monitor] carbon_server is set.

Rucio's MetricManager registers each metric with Prometheus in this process. So `[nsync] metrics`
serves them together with those of `nsync.common.metrics`, and Rucio's own port does so too if
[monitor] enable_metrics is on. Only one of the two modules may register a name.
"""

from __future__ import annotations

from rucio.core.monitor import MetricManager

_METRICS = MetricManager(prefix="nsync")

PUBLISHED_OPS = _METRICS.counter("published_ops", documentation="Entries that this instance put into its log")
APPLIED_CHANGESETS = _METRICS.counter("applied_changesets.{author}", documentation="Changesets that took effect here")
CHANGED_ENTRIES = _METRICS.counter(
    "changed_entries.{author}",
    documentation="Entries of the catalogue that changesets changed, with Rucio's rows for them",
)
VOID_STATEMENTS = _METRICS.counter(
    "void_statements.{author}", documentation="Changes that their author had no right to make"
)
FAILED_TRANSACTIONS = _METRICS.counter(
    "failed_transactions", documentation="Transactions that were rolled back and are tried again"
)
WRITE_LOCK_SECONDS = _METRICS.timer(
    "write_lock_seconds", documentation="How long the database's write lock was held, each time"
)
PARKED_FACTS = _METRICS.gauge(
    "parked_facts", documentation="Received rows that do not fit this Rucio, and what waits with them"
)
