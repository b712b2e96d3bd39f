"""Reads the messages that a webhook or a plugin returns.

Invariant: what reaches the service has passed the same checks as the body of a request.
"""

import asyncio
import re
from collections.abc import Sequence
from typing import Any

from context_node import formats, tokens
from context_node.compactors.calls import RunError
from context_node.compactors.scheduler import CompactorRun
from context_node.contexts.api.requests import NewMessage
from context_node.contexts.window.items import MESSAGE_OVERHEAD_TOKENS
from context_node.messages.parts import check_part
from context_node.messages.shapes import is_plain_json

MESSAGES_MAX = 1_000
PARTS_MAX = 256
DEPTH_MAX = 64

TOLERANCE = 1.25
"""Another tokenizer may count fewer tokens in the same text."""

_ROLE = re.compile("[a-z_]{1,32}")


def read_replacement(given: Any, field: str = "replacement") -> list[NewMessage]:
    """The messages of a decoded response, each in the shape of the store or of any SDK. Raises
    `RunError`."""
    if not isinstance(given, list) or len(given) > MESSAGES_MAX:
        raise RunError(
            "invalid", f"The response has no `{field}`, a list of at most {MESSAGES_MAX} messages."
        )
    return [_read(message, f"{field}[{index}]") for index, message in enumerate(given)]


async def check_size(run: CompactorRun, messages: Sequence[NewMessage]) -> None:
    """Raises `RunError` if the messages are much longer than they may be, or shorten nothing."""
    parts = [part for message in messages for part in message.parts]
    if not tokens.is_loaded(run.tokenizer) or tokens.needs_thread(parts):
        size = await asyncio.to_thread(_count, run.tokenizer, messages)
    else:
        size = _count(run.tokenizer, messages)
    most = min(round(run.result_tokens_max * TOLERANCE), run.tokens - 1)
    if size > most:
        raise RunError("too_long", f"The response has {size} tokens, and may have {most}.")


def _count(tokenizer: str, messages: Sequence[NewMessage]) -> int:
    return sum(
        MESSAGE_OVERHEAD_TOKENS + sum(tokens.count_parts(tokenizer, message.parts))
        for message in messages
    )


def _read(message: Any, field: str) -> NewMessage:
    try:
        if not is_plain_json(message, DEPTH_MAX):
            raise RunError("invalid", f"{field} has a value that JSON cannot carry everywhere.")
        (read,) = formats.read(message)
        if _ROLE.fullmatch(read.role) is None or not 1 <= len(read.parts) <= PARTS_MAX:
            raise RunError("invalid", f"{field} needs a role and 1 to {PARTS_MAX} parts.")
        for index, part in enumerate(read.parts):
            check_part(part, f"parts[{index}]")
    except formats.FormatError as error:
        raise RunError("invalid", f"{field} is not a message. {error}") from None
    except ValueError:
        raise RunError("invalid", f"{field} is not a message.") from None
    return NewMessage(read.role, read.parts, read.metadata, source=read.source)
