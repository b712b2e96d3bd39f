"""Results of the state machine. Idempotency keys store them, for retries.

Field names are those of the HTTP API.
"""

from typing import Any

import msgspec

from context_node.state.api.searches import RecallResult


class Appended(msgspec.Struct, frozen=True, gc=False, array_like=True, tag=1):
    """Result of an append. `forced`: the window exceeded its budget, so messages were evicted
    although the policy leaves that to the client (W1). `budget` has the token budget and the
    tokenizer of the context, if the append may create it."""

    first_seq: int
    last_seq: int
    version: int
    token_estimate: int
    forced: bool = False
    budget: tuple[int, str] | None = None
    recall: RecallResult | None = None
    """What was recalled for the new user message, or None if recall was off."""


class Rewritten(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """Result of a compact, pin or unpin."""

    version: int


class Put(msgspec.Struct, frozen=True, array_like=True, tag=3):
    """Result of a PUT or PATCH of a context, and of a PUT of a policy. For a policy, `version` and
    `revision` are its generation."""

    created: bool
    version: int
    revision: int


class Done(msgspec.Struct, frozen=True, array_like=True, tag=4):
    """Result of a command that returns no data."""


class ErrorResult(msgspec.Struct, frozen=True, array_like=True, tag=5):
    """An error as a value. `code` is that of a class in `errors.py`."""

    code: str
    message: str
    details: dict[str, Any]


class NodeNumber(msgspec.Struct, frozen=True, array_like=True, tag=6):
    """The result of registering a node: its number in the cluster."""

    number: int


class Begun(msgspec.Struct, frozen=True, array_like=True, tag=7):
    """The result of starting a run of a summarizer or webhook: the run's number, and the version of
    the window that it reads."""

    number: int
    version: int


CommandResult = Appended | Rewritten | Put | Done | ErrorResult | NodeNumber | Begun
