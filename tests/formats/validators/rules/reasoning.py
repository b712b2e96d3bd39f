"""Rules for reasoning, its signatures and its ids.

They apply only to signatures of `signatures.sign` and ids of `item_id`, which the generator uses.
"""

import re
from collections.abc import Iterator, Sequence
from typing import Any

from formats.validators.rules.steps import Step, find_items, merged
from formats.validators.signatures import digest, read

Steps = Sequence[Step]

MAKERS = {"anthropic": r"claude", "gemini": r"gemini", "openai-responses": r"gpt|o\d"}
"""Whose signatures a format carries when no model is named."""


def signatures_match(format: str, steps: Steps, model: str | None) -> Iterator[str]:
    """No signature is by another model, or of another text."""
    for step in steps:
        for item in step.items:
            if item.signature is None:
                continue
            if not item.signature:
                yield f"{step.where}: a signature is empty"
            signed = read(item.signature)
            if signed is None:
                continue
            if signed.model != model if model else not re.match(MAKERS[format], signed.model):
                yield f"{step.where}: a signature is by {signed.model}"
            elif format == "anthropic" and item.text and signed.text != digest(item.text):
                yield f"{step.where}: the text of signed reasoning was changed"


def seen(steps: Steps) -> str:
    """Digest of the items in these steps of a request to Claude, without reasoning.

    Neighbours of one role are one message to it, so where a message begins does not count.
    """
    items = [(step.role, item) for step in steps for item in step.items]
    return digest([[role, plain(item.raw)] for role, item in items if item.kind != "reasoning"])


def plain(block: Any) -> Any:
    """A result with one text block as a string, which is short for the same. A cache breakpoint
    needs the long form, so a result changes its form when the breakpoint moves on."""
    match block:
        case {"type": "tool_result", "content": [{"type": "text", "text": text}]}:
            return {**block, "content": text}
    return block


def reasoning_stands_where_it_was(steps: Steps) -> Iterator[str]:
    """Nothing that stood before a signed reasoning has changed ("preserved-thinking").

    Reasoning may be left out from the beginning, but not from the middle.
    """
    before: list[Step] = []
    previous = None
    for step in steps:
        signatures = [item.signature for item in step.items if item.kind == "reasoning"]
        signed = read(signatures[0]) if signatures and signatures[0] else None
        if signed is not None and signed.before is not None:
            if signed.before != seen(before):
                yield f"{step.where}: the messages before this reasoning have changed"
            if previous is not None and signed.previous != digest(previous):
                yield f"{step.where}: reasoning before this one was left out"
        previous = signatures[-1] if signatures else previous
        before.append(step)


def calls_are_signed(steps: Steps) -> Iterator[str]:
    """The first call of each step of the turn under way has a signature ("thought-signatures")."""
    asked = [step for step, item in [*find_items(steps, "text"), *find_items(steps, "media")]]
    begin = max((steps.index(step) for step in asked if step.role == "user"), default=0)
    for step in steps[begin:]:
        calls = [item for item in step.items if item.kind == "call"]
        if calls and not calls[0].signature:
            yield f"{step.where}: the first call of a step needs its signature"


def calls_are_reasoned(body: dict[str, Any]) -> Iterator[str]:
    """Each message with calls has `reasoning_content` ("thinking_mode"), if only an empty one."""
    for position, message in enumerate(body["messages"]):
        if message.get("tool_calls") and not isinstance(message.get("reasoning_content"), str):
            yield f"messages[{position}]: calls need `reasoning_content`"


# Responses: items refer to the reasoning that led to them by their ids.


def item_id(prefix: str, response: int, position: int, *, is_reasoned: bool) -> str:
    """The id of an item of a made-up response, such as `fc_r0012_1`."""
    return f"{prefix}_{'r' if is_reasoned else 'n'}{response:04}_{position}"


def items_keep_their_reasoning(steps: Steps) -> Iterator[str]:
    """An item of a response with reasoning stands behind that reasoning, or has no id.

    "Item 'fc_…' of type 'function_call' was provided without its required 'reasoning' item" (answer
    of the Responses API).
    """
    responses: set[str] = set()
    for step in steps:
        for item in step.items:
            found = re.fullmatch(r"([a-z]+)_(r\d+)_\d+", str(item.raw.get("id")))
            if found is None or item.kind == "result":
                continue
            if item.kind == "reasoning":
                responses.add(found[2])
            elif found[2] not in responses:
                yield f"{step.where}: {found[0]!r} stands without its reasoning"


ID_PREFIXES = {"message": "msg", "function_call": "fc", "reasoning": "rs"}


def ids_have_their_prefix(steps: Steps) -> Iterator[str]:
    """Answer of the API: "Expected an ID that begins with 'msg'" (openai/codex#33176)."""
    for step in steps:
        for item in step.items[:1]:
            prefix = ID_PREFIXES.get(item.raw.get("type", "message"), "")
            if not str(item.raw.get("id") or prefix).startswith(prefix):
                yield f"{step.where}: id {item.raw['id']!r} does not begin with {prefix!r}"


def provider_runs_are_whole(steps: Steps) -> Iterator[str]:
    """Tools that Claude's API ran itself stand with their result in one turn."""
    for step in merged(steps):
        calls = [item.raw["id"] for item in step.items if item.raw["type"] == "server_tool_use"]
        results = [
            item.raw["tool_use_id"]
            for item in step.items
            if item.raw["type"].endswith("_tool_result") and item.kind != "result"
        ]
        if sorted(calls) != sorted(results):
            yield f"{step.where}: tools run by the provider have calls {calls}, results {results}"
