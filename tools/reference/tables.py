"""Writes the tables of exit codes, options, problem codes and metrics."""

from __future__ import annotations

import re
import sys
from collections.abc import Sequence

from prometheus_client import Metric
from prometheus_client.metrics import MetricWrapperBase

from nsync.common import exit_codes, metrics
from nsync.instance.option_table import OPTIONS, ConfigOption
from nsync.monitoring.checks.table import CHECKS, Cost
from nsync.rucio_access.host import database_metrics
from tools.reference import commands, source
from tools.reference.markdown import inline, table


def exit_code_table() -> str:
    rows = []
    for name, meaning in source.attribute_docstrings(source.statements(exit_codes.__name__)).items():
        code = getattr(exit_codes, name)
        rows.append((str(code), inline(meaning), "all" if code <= exit_codes.USAGE else _commands_with(code)))
    return table(["code", "meaning", "commands"], rows)


def _commands_with(code: int) -> str:
    names = sorted(name for name, command in commands.visible() if code in commands.exit_codes_of(command))
    return ", ".join(f"[`{name}`](commands.md{commands.anchor(name)})" for name in names)


def option_table() -> str:
    rows = [(f"`{name}`", _default(option), _linked_from_reference(option.meaning)) for name, option in OPTIONS.items()]
    return table(["option", "default", "meaning"], rows)


def _linked_from_reference(text: str) -> str:
    """Adapts links to operators' pages, which the source names without their folder."""
    return re.sub(r"\]\((\w+\.md)", r"](../operator/\1", text)


def _default(option: ConfigOption) -> str:
    if option.default_text:
        return option.default_text
    if option.default is None:
        return "required"
    return f"`{option.default}`" if option.default else "none"


def code_table(notes: bool) -> str:
    rows = []
    for code, check in CHECKS.items():
        if not check.advice:
            sys.exit(f"give the check {code} an `advice=` in src/nsync/monitoring/checks/table.py")
        if check.is_note == notes:
            mark = " †" if check.cost == Cost.SLOW else ""
            mark += " **!**" if check.is_outage else ""
            rows.append(
                (f"`{code}`{mark}", check.doctor or code, check.acts.value, _linked_from_reference(check.advice))
            )
    return table(["code", "name", "who acts", "meaning" if notes else "meaning and fix"], rows)


def readiness_table() -> str:
    probes = [check for check in CHECKS.values() if check.cost == Cost.PROBE]
    rows = [(f"`{check.ready or check.code}`", f"`{check.code}`") for check in probes]
    return table(["reason", "problem code"], rows)


def metric_table() -> str:
    """Lists all metrics. prometheus_client has no public way to get the labels of an unused one."""
    rows = [_metric_row(family, family._labelnames) for family in metrics.FOUND.collect()]
    for metric in vars(metrics).values():
        if isinstance(metric, MetricWrapperBase):
            rows += [_metric_row(family, metric._labelnames) for family in metric.describe()]
    for name, metric in vars(database_metrics).items():
        if name.isupper() and not name.startswith("_"):
            rows += [_metric_row(family, metric._prom._labelnames, " †") for family in metric._prom.describe()]
    return table(["name", "type", "meaning"], rows)


def _metric_row(family: Metric, labels: Sequence[str], mark: str = "") -> tuple[str, str, str]:
    name = f"{family.name}_total" if family.type == "counter" else family.name
    if labels:
        name += "{" + ",".join(labels) + "}"
    return f"`{name}`{mark}", family.type, inline(family.documentation) + "."


def limit_table() -> str:
    return table(["`limit`", "cause"], [(f"`{name}`", cause) for name, cause in metrics.LIMITS.items()])
