"""Shows the progress of long work on stderr: as a bar on a terminal, and otherwise as lines."""

from __future__ import annotations

import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from rich.console import Console
from rich.progress import Progress, ProgressColumn, Task

LINE_EVERY_S = 30
"""Sets the time between two lines. Short work prints none, and the log of a day stays small."""


@contextmanager
def shown(line: Callable[[Task], str], *columns: ProgressColumn) -> Iterator[Progress]:
    """Gives a `Progress` whose tasks are shown. Without a terminal, `line` describes a task."""
    console = Console(stderr=True, soft_wrap=True)
    bar = Progress(
        *columns, console=console, transient=True, redirect_stdout=sys.stdout.isatty(), disable=not sys.stderr.isatty()
    )
    if not bar.disable:
        with bar:
            yield bar
        return
    ended = threading.Event()

    def print_lines() -> None:
        while not ended.wait(LINE_EVERY_S):
            for task in bar.tasks:
                sys.stderr.write(f"Progress: {line(task)}\n")  # in one piece, since other threads print too

    printer = threading.Thread(target=print_lines, daemon=True)
    printer.start()
    try:
        yield bar
    finally:
        ended.set()
        printer.join()
