"""Lets a procedure talk to whoever has started it, without knowing whether that is a person."""

from __future__ import annotations

import logging
from typing import Optional

LOG = logging.getLogger(__name__)


class Dialogue:
    """Logs what a procedure says, and agrees to each step: a program that calls it has decided.

    The commands pass a subclass that prints and asks.
    """

    def note(self, text: str) -> None:
        """Reports a step, or something that the operator should read before he agrees."""
        LOG.info("%s", text)

    def detail(self, text: str) -> None:
        """Reports what only an expert asks for, such as the JSON that is signed."""
        LOG.debug("%s", text)

    def warn(self, text: str) -> None:
        """Reports something that is probably a mistake. The procedure goes on."""
        LOG.warning("%s", text)

    def hand_over(self, text: str) -> None:
        """Passes on a text that the operator must put somewhere, such as lines of rucio.cfg."""
        LOG.warning("%s", text)

    def confirm(self, question: str) -> None:
        """Returns if the next step may be taken, and raises otherwise."""

    def offer(self, question: str) -> Optional[bool]:
        """Returns whether the operator wants something that is off by default; None if nobody is
        there to be asked."""
        return None
