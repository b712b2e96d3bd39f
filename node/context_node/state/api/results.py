"""The results of writes, such as appending a message. Their fields are named as in the HTTP API.

A result is stored under the request's idempotency key, so that a retry gets the same result.
"""

from typing import Any

import msgspec

from context_node.state.api.searches import RecallResult


class Appended(msgspec.Struct, frozen=True, gc=False, array_like=True, tag=1):
    """The result of an append: the seqs of the new messages, and the context's new version.

    Attributes:
        forced: Whether messages had to be dropped from a full window, although the
            policy leaves compaction to the client.
        budget: The context's (token budget, tokenizer), if the request had
            `create=true`.
    """

    first_seq: int
    last_seq: int
    version: int
    token_estimate: int
    forced: bool = False
    budget: tuple[int, str] | None = None
    recall: RecallResult | None = None
    """Which older messages were found and quoted in the window to help answer the new user message.
    None if that feature is off."""
    incarnation: int | None = None
    """That of the context. The leader adds it to the result, so it is never stored."""


class Rewritten(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """The result of a command that edits a window, such as pinning a message: the context's version
    afterwards."""

    version: int
    is_discarded: bool = False
    """Whether a client's summary was not stored, because it may repeat an erased message."""


class Put(msgspec.Struct, frozen=True, array_like=True, tag=3):
    """The result of creating or updating a context or a named policy.

    For a context, `version` and `revision` are the new values of its two change counters. A policy
    has only one counter, so both fields hold the same number.
    """

    created: bool
    version: int
    revision: int


class Done(msgspec.Struct, frozen=True, array_like=True, tag=4):
    """Result of a command that returns no data."""


class ErrorResult(msgspec.Struct, frozen=True, array_like=True, tag=5):
    """The result of a command that failed. `code` identifies the matching exception class in
    `errors.py`, such as `context_not_found`."""

    code: str
    message: str
    details: dict[str, Any]


class NodeNumber(msgspec.Struct, frozen=True, array_like=True, tag=6):
    """The result of registering a node: its number in the cluster."""

    number: int


class Begun(msgspec.Struct, frozen=True, array_like=True, tag=7):
    """Confirms that an attempt to summarize a window has started. `number` identifies the attempt,
    and `version` is the window's version at the start."""

    number: int
    version: int


CommandResult = Appended | Rewritten | Put | Done | ErrorResult | NodeNumber | Begun
