"""Handles the `metadata` argument of the framework adapters. One adapter can serve many users, so
the argument may be a function that computes each chat's metadata."""

from collections.abc import Callable, Mapping
from typing import Any

type Metadata[T] = Mapping[str, Any] | Callable[[T], Mapping[str, Any]] | None
"""Fixed metadata for all conversations, or a function that returns a conversation's metadata."""


def metadata_for[T](metadata: Metadata[T], conversation: T) -> dict[str, Any]:
    """Return a conversation's metadata, calling `metadata` if it is a function."""
    return dict(metadata(conversation) if callable(metadata) else metadata or {})
