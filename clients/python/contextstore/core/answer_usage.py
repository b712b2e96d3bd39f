"""Reads the id and the usage of an answer from its stored messages."""

from collections.abc import Iterable, Sequence

from contextstore.core.items import Usage
from contextstore.core.messages import JsonObject

_COUNTS = (
    *("input_tokens", "output_tokens"),
    *("cache_read_tokens", "cache_write_tokens", "reasoning_tokens"),
)


def newest_forms(messages: Iterable[JsonObject]) -> list[JsonObject]:
    """Return each message once, in order. One that was open has been returned again since."""
    by_seq = {message["seq"]: message for message in messages}
    return [by_seq[seq] for seq in sorted(by_seq)]


def id_of(steps: Sequence[JsonObject]) -> str | None:
    """Return the id under which pages show an answer. Only a UI message has one from its start."""
    if not steps:
        return None
    is_ui = steps[0].get("source", {}).get("format") == "ai-sdk"
    return str((is_ui and steps[0].get("id")) or f"seq-{steps[0]['seq']}")


def usage_of(steps: Sequence[JsonObject]) -> Usage:
    """Add up the steps' usage. The result names the last model."""
    reports = [step["usage"] for step in steps if "usage" in step]
    counts = {name: sum(report[name] for report in reports) for name in _COUNTS}
    return Usage(model=reports[-1]["model"] if reports else None, **counts)


def usage_by_seq(steps: Sequence[JsonObject]) -> dict[int, Usage]:
    return {step["seq"]: usage_of([step]) for step in steps if "usage" in step}


def is_estimated(steps: Sequence[JsonObject]) -> bool:
    return any(step.get("metadata", {}).get("usage_estimated") for step in steps)
