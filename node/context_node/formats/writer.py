"""Writes a window for a provider, and goes on where it stopped when the window has grown.

    writer = begin("anthropic", "claude-opus-4-5", instructions="Be brief.")
    step = writer.write(messages)
    # The request is step.settled, and then step.rest.
    later = step.writer.write([*messages[step.settled_messages :], new])
    # The request is step.settled, later.settled, and then later.rest.

The caller's duties:
1. Keep `Step.settled` and `Step.writer`. Give that writer the messages behind the settled ones.
2. Begin again if a settled message changes, or an argument of `begin`.
3. Begin again if `write` returns None. The first call must then get at least all messages that
   were given so far. A writer from `begin` never returns None.

A large window can be given in slices. After None, or if nothing was settled, double the slice.
"""

from collections.abc import Sequence
from typing import Any

import msgspec
from msgspec.structs import replace

from context_node.formats.acceptance import HISTORY, find_rules
from context_node.formats.arrangement import Target, arrange
from context_node.formats.dialects import (
    anthropic,
)
from context_node.formats.instructions import instructions_message, take_instructions
from context_node.formats.intake import Intake, Measure
from context_node.formats.messages import (
    Message,
    ProviderWindow,
)
from context_node.formats.names import plain_name
from context_node.formats.pieces import CALL, Piece, to_pieces
from context_node.formats.provider_summaries import as_model_reads
from context_node.formats.registry import LISTS, PARTS, find_dialect, sent_original
from context_node.formats.tools import count_marks, write_tools
from context_node.formats.turns import Omissions


class Written(msgspec.Struct, frozen=True):
    """A part of a request. It may share objects with the messages, so it must not be changed."""

    members: dict[str, Any] = {}
    """Members of the request other than its list, such as `system` and `tools`. Each is in one
    part of a request only."""
    elements: list[Any] = []
    """Of the list that `Writer.list_name` names."""
    omitted: list[dict[str, Any]] = []
    """As in `ProviderWindow`."""


class Step(msgspec.Struct, frozen=True):
    """What one call of `Writer.write` adds to a request."""

    writer: "Writer"
    """It stands behind the settled messages."""
    settled_messages: int
    """How many of the given messages are settled. The last one never is."""
    settled: Written
    """It follows what earlier steps have settled. It may have members though no message is
    settled."""
    rest: Written
    """The end of the request. The next step replaces it."""
    waits_for: Sequence[str] = ()
    waiting_calls: Sequence[dict[str, Any]] = ()
    ends_with: str = ""
    """These three are of the whole request, as in `ProviderWindow`."""


class Writer(msgspec.Struct, frozen=True):
    """A position in a window, with what later messages depend on. It never changes, so it can be
    used any number of times."""

    format: str
    _target: Target
    _measure: Measure
    _instructions: Any
    _tools: Any

    @property
    def list_name(self) -> str:
        """The member of the request that has the elements."""
        return LISTS.get(self.format, "messages")

    @property
    def size_bytes(self) -> int:
        """An estimate of the memory that the writer keeps."""
        return 2000

    def write(self, messages: Sequence[Message], settle_max: int | None = None) -> Step | None:
        """Write the messages from this position on. Only the first `settle_max` may be settled.
        None if they change what is settled."""
        format, target, tools = self.format, self._target, self._tools
        if format == PARTS:
            return Step(self, 0, Written(), Written({}, list(messages)))
        rules, omitted = target.rules, Omissions()
        messages = as_model_reads(messages, target, omitted)
        if self._instructions:
            messages = [instructions_message(self._instructions), *messages]
        intake = Intake(target, omitted, self._measure)
        for message in messages:
            intake.add(message)
        target = target._replace(rewritten_seq=intake.rewritten_seq)
        arranged = arrange(intake.messages, target, omitted)
        field = take_instructions(arranged) if format == "openai-responses" else {}
        of_tools: dict[str, Any] = {}
        if tools and not rules.tools:
            for position in range(len(tools)):
                omitted.add_tool(position, "the model takes no tools")
        elif tools:
            of_tools = write_tools(tools, format, omitted)
            rules = replace(rules, cache_marks=max(0, rules.cache_marks - count_marks(of_tools)))
        body = field | find_dialect(format).build_body(arranged, rules, omitted) | of_tools
        elements = body.pop(self.list_name)
        waits_for = [call.call_id for call in arranged.waiting]
        waiting_calls = [_as_stored(call) for call in arranged.waiting]
        rest = Written(body, elements, omitted.entries())
        return Step(self, 0, Written(), rest, waits_for, waiting_calls, arranged.ends_with())


def begin(
    format: str,
    model: str | None = None,
    rewritten_seq: int = 0,
    rewritten_version: int = 0,
    *,
    instructions: Any = None,
    tools: Any = None,
    measure: Measure = lambda _: 0,
    alias: str | None = None,
) -> Writer:
    """A writer at the beginning of a window, for the provider of `model`. `rewritten_seq` is the
    newest seq at the window's last rewrite, and `rewritten_version` the context's version after
    it; 0 if there was none. `instructions` and `tools` are the settings as they were given.
    Without `measure`, no file has too many pixels or pages. `alias` is the app's name for
    `model`. Raises `FormatError` for an unknown format."""
    if format == PARTS:
        return Writer(format, Target(HISTORY), measure, None, None)
    find_dialect(format)
    rules = find_rules(format, model or "")
    target = Target(rules, plain_name(model or ""), rewritten_seq, rewritten_version, format)
    target = target._replace(
        find_original=lambda message: sent_original(message, format, rules.model), alias=alias
    )
    return Writer(format, target, measure, instructions, tools)


def write_window(
    messages: Sequence[Message],
    format: str,
    model: str | None = None,
    rewritten_seq: int = 0,
    rewritten_version: int = 0,
    *,
    instructions: Any = None,
    tools: Any = None,
    measure: Measure = lambda _: 0,
    alias: str | None = None,
) -> ProviderWindow:
    """The messages of a whole window as the provider of `model` accepts them. The other arguments
    are those of `begin`."""
    writer = begin(format, model, rewritten_seq, rewritten_version, instructions=instructions,
                   tools=tools, measure=measure, alias=alias)  # fmt: skip
    step = writer.write(messages, settle_max=0)
    assert step is not None
    settled, rest = step.settled, step.rest
    body = {**rest.members, writer.list_name: rest.elements, **settled.members}
    omitted = settled.omitted + rest.omitted
    return ProviderWindow(body, omitted, step.waits_for, step.waiting_calls, step.ends_with)


def _as_stored(call: Piece) -> dict[str, Any]:
    pieces = to_pieces({**call.message, "parts": [call.part]})
    stored = next(piece for piece in pieces if piece.kind == CALL)
    value = anthropic.input_object(stored.value)
    return {"id": stored.call_id, "name": stored.name, "input": value}
