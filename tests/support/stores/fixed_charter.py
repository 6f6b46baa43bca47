"""Helps test logs that keep no documents. They are given a charter instead."""

from __future__ import annotations

from collections.abc import Mapping, Sequence


class WithoutDocuments:
    """Answers what the transport asks about documents, for a log that has none."""

    def documents_digest(self) -> bytes:
        return b""

    def documents(self) -> Mapping[bytes, str]:
        return {}

    def learn(self, texts: Sequence[str]) -> bool:
        return False
