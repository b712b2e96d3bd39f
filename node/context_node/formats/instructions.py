"""The setting `instructions`: the first system message of a request in each format.

It is arranged like a stored message, so the model's rules for system text apply to it.
"""

from typing import Any

from context_node.formats.turns import SYSTEM, Arrangement
from context_node.messages.parts import TEXT
from context_node.messages.shapes import FormatError, Message


def check_instructions(instructions: str | list[dict[str, Any]]) -> None:
    """Raises `FormatError` unless they are a text or a list of text blocks."""
    for position, block in enumerate([] if isinstance(instructions, str) else instructions):
        if block.get("type", "text") != "text" or not isinstance(block.get("text"), str):
            raise FormatError(
                f'instructions[{position}] must be a text block: {{"type": "text", "text": "…"}}.'
            )


def instructions_message(instructions: str | list[dict[str, Any]]) -> Message:
    """The instructions as a message of a window. Blocks are Anthropic's, with `cache_control`."""
    is_text = isinstance(instructions, str)
    blocks = [{"text": instructions}] if isinstance(instructions, str) else instructions
    return {
        "seq": None,
        "id": "instructions",
        "setting": "instructions",
        "role": SYSTEM,
        "parts": [{"type": "text", **block} for block in blocks],
        "metadata": {},
        **({} if is_text else {"source": {"format": "anthropic"}}),
    }


def take_instructions(arranged: Arrangement) -> dict[str, str]:
    """Take the instructions out of the turns, for a request with the field `instructions`. System
    text that the arrangement has joined to them goes with them."""
    pieces = arranged.turns[0].pieces if arranged.turns else []
    if not pieces or "setting" not in pieces[0].message or any(p.kind != TEXT for p in pieces):
        return {}
    del arranged.turns[0]
    if not arranged.turns:
        arranged.seam.ends_with = ""
    return {"instructions": "\n\n".join(piece.text for piece in pieces)}
