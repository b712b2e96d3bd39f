"""Client messages as the store would give them back."""

from collections.abc import Iterable
from typing import Any

from context_windows.formats import read


def stored(messages: Iterable[Any], format: str | None = None) -> list[dict[str, Any]]:
    """The stored form of client messages, with seqs from 1."""
    kept = []
    incoming = (each for message in messages for each in read(message, format))
    for seq, message in enumerate(incoming, 1):
        fields: dict[str, Any] = {
            "seq": seq,
            "role": message.role,
            "parts": message.parts,
            "metadata": message.metadata,
        }
        if message.id is not None:
            fields["id"] = message.id
        if message.source is not None:
            fields["source"] = message.source
        kept.append(fields)
    return kept
