"""Replays one history, walks at random, or tries all short histories. Ends with 1 if one fails."""

from __future__ import annotations

import argparse
import gc
import logging
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack
from functools import cache
from pathlib import Path

from tests import conftest  # it configures Rucio, and so comes before all that imports Rucio
from tests.support.databases.prepared import empty_postgres
from tests.support.histories.members import Template
from tests.support.histories.search import Failure, Search
from tests.support.histories.through_follower import FollowerSearch
from tests.support.histories.through_import import ImportSearch
from tests.support.histories.worlds import STARTS, WALKED, WORLDS
from tests.support.programs import postgres


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, epilog=f"worlds: {', '.join(WORLDS)}")
    commands = parser.add_subparsers(dest="command", required=True)
    replay, walk, explore = (commands.add_parser(name) for name in ("replay", "walk", "explore"))
    for command in (replay, walk, explore):
        command.add_argument("--bulk", action="store_true", help="put even single files into sheets and runs")
        command.add_argument("--through", choices=["import", "follower"], help="take the path of a site without a node")
    replay.add_argument("worlds", nargs=1, choices=WORLDS)
    replay.add_argument("history", help="such as 'reopen d1, attach d1 f2, run'; a run and an audit follow")
    walk.add_argument("worlds", nargs="*", default=[*STARTS, *WALKED])
    walk.add_argument("--first", type=int, default=0, help="the first seed")
    walk.add_argument("--count", type=int, default=10, help="the number of walks in each world")
    explore.add_argument("worlds", nargs="*", default=list(STARTS))
    explore.add_argument("--depth", type=int, default=2)
    explore.add_argument("--resume", type=Path, metavar="FOLDER", help="note there what has passed, and skip that")
    return parser.parse_args()


def failures_of(search: Search, world: str, options: argparse.Namespace) -> Iterator[Failure]:
    if options.command == "replay":
        yield from filter(None, [search.replay(options.history)])
    elif options.command == "walk":
        yield from filter(None, map(search.walk, range(options.first, options.first + options.count)))
    elif options.resume is None:
        yield from search.explore(options.depth)
    else:
        options.resume.mkdir(parents=True, exist_ok=True)
        thresholds = "bulk" if options.bulk else "default"
        yield from search.explore(
            options.depth, options.resume / f"{options.through or 'node'}-{world}-{thresholds}-{options.depth}.tsv"
        )


def main(opened: ExitStack) -> int:
    @cache
    def template(is_on_postgresql: bool) -> Template:
        if not is_on_postgresql:
            return Template(next(conftest.template_database.__wrapped__()))
        server = opened.enter_context(postgres.serve())
        folder = Path(opened.enter_context(tempfile.TemporaryDirectory()))
        return Template(opened.enter_context(empty_postgres(server, folder)), server)

    def search_in(world: str) -> Search:
        place = template(WORLDS[world].is_on_postgresql or options.through == "import")
        if options.through == "follower":
            return FollowerSearch(world, place, options.bulk, template(True).server)
        return (ImportSearch if options.through else Search)(world, place, options.bulk)

    opened.callback(conftest.pytest_sessionfinish)
    options, exit_code = parse_arguments(), 0
    logging.disable(logging.WARNING)
    gc.freeze()
    for world in options.worlds:
        began_s, failed = time.process_time(), 0
        with search_in(world) as search:
            search.checks_reports = options.command == "replay" and not options.through
            for failure in failures_of(search, world, options):
                print(failure, flush=True)
                failed, exit_code = failed + 1, 1
        cpu_s = time.process_time() - began_s
        print(f"{world}: {failed} of {search.histories} histories fail ({cpu_s:.0f} CPU s)", flush=True)
    return exit_code


if __name__ == "__main__":
    with ExitStack() as stack:
        sys.exit(main(stack))
