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

from collections.abc import Iterable, Sequence
from copy import copy
from functools import partial
from typing import Any

import msgspec
from msgspec.structs import replace

from context_node.formats.acceptance import CACHE_MARKS_MAX, HISTORY, find_rules, plain_name
from context_node.formats.arrangement import Target, arrange
from context_node.formats.dialects import (
    anthropic,
)
from context_node.formats.intake import Intake, Measure, Taken, as_model_reads
from context_node.formats.preamble import (
    count_marks,
    instructions_message,
    take_instructions,
    write_tools,
)
from context_node.formats.registry import DIALECTS, LISTS, PARTS, find_dialect, sent_original
from context_node.formats.turns import (
    Arrangement,
    ChangesWindow,
    CrossesSeam,
    Entry,
    Omissions,
    Room,
    Seam,
    find_seams,
    first_held,
    limit_marks,
)
from context_node.messages.parts import CALL, Piece, to_pieces
from context_node.messages.shapes import (
    Message,
    ProviderWindow,
    compact,
)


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


class _Run(msgspec.Struct):
    """The messages between two seams, written but for the limit of cache marks."""

    writer: "Writer"
    """It stands behind them."""
    arranged: Arrangement
    body: dict[str, Any]
    omitted: Omissions


class Writer(msgspec.Struct, frozen=True):
    """A position in a window, with what later messages depend on. It never changes, so it can be
    used any number of times."""

    _target: Target
    _measure: Measure
    _seam: Seam
    _room: Room
    _taken: Taken | None = None
    _instructions: Message | None = None
    """Until they are settled."""
    _tools: Written | None = None
    """Until the first step."""
    _unplaced: frozenset[Entry] = frozenset()
    """Entries of `omitted` for summaries, which have no seq. They stand last, and each once."""

    @property
    def format(self) -> str:
        return self._target.format

    @property
    def list_name(self) -> str:
        """The member of the request that has the elements."""
        return LISTS.get(self.format, "messages")

    @property
    def size_bytes(self) -> int:
        """An estimate of the memory that a step's writer keeps."""
        sources = self._taken.citations.size_bytes if self._taken else 0
        instructions = len(compact(self._instructions)) if self._instructions else 0
        return 1500 + self._seam.size_bytes + sources + instructions

    def write(self, messages: Sequence[Message], settle_max: int | None = None) -> Step | None:
        """Write the messages from this position on. Only the first `settle_max` may be settled.
        None if they change what is settled."""
        last = max(0, len(messages) - 1)
        last = last if settle_max is None else min(last, settle_max)
        if self.format == PARTS:
            settled, rest = list(messages[:last]), list(messages[last:])
            return Step(self, last, Written({}, settled), Written({}, rest))
        if self.format in _WITH_MARKS:
            last = min(last, first_held(messages, self._room))
        for position in find_seams(messages, last):
            try:
                run = self._run(messages[:position])
                if run.arranged.seam.is_firm and run.arranged.seam.has_begun:
                    return self._step(position, run, run.writer._run(messages[position:]))
            except ChangesWindow:
                break
            except CrossesSeam:
                continue
        try:
            return self._step(0, None, self._run(messages))
        except CrossesSeam:
            return None

    def _run(self, messages: Sequence[Message]) -> _Run:
        """Convert messages as if the window ended with them. Raises `CrossesSeam`."""
        target, seam, omitted = self._target, copy(self._seam), Omissions()
        messages = as_model_reads(messages, target, seam, omitted)
        intake = Intake(target, self._taken, omitted, self._measure)
        if self._instructions:
            intake.add(self._instructions)
        for message in messages:
            intake.add(message)
        if intake.rewritten_seq != target.rewritten_seq:
            target = target._replace(rewritten_seq=intake.rewritten_seq)
        arranged = arrange(intake.messages, target, seam, omitted)
        field = take_instructions(arranged) if target.format == "openai-responses" else {}
        body = field | DIALECTS[target.format].build_body(arranged, target.rules, omitted)
        writer = Writer(target, self._measure, seam, self._room, intake.taken())
        return _Run(writer, arranged, body, omitted)

    def _step(self, count: int, settling: _Run | None, end: _Run) -> Step:
        """The step that settles the `count` messages of `settling`. Raises `CrossesSeam`."""
        room, marked = self._room, settling.arranged.marked if settling else ()
        if marked or end.arranged.marked or room.most < CACHE_MARKS_MAX:
            room = limit_marks(room, marked, end.arranged.marked)
        if settling:
            settled, unplaced = self._written(settling)
            writer = replace(settling.writer, _room=room, _unplaced=unplaced)
        else:
            settled, writer = Written(), replace(self, _tools=None)
        if tools := self._tools:
            members, omitted = settled.members | tools.members, tools.omitted + settled.omitted
            settled = Written(members, settled.elements, omitted)
        rest, unplaced = writer._written(end)
        if unplaced:
            rest.omitted.extend(_listed(sorted(unplaced, key=str)))
        waiting = end.arranged.waiting
        waits_for, calls = [call.call_id for call in waiting], list(map(_as_stored, waiting))
        return Step(writer, count, settled, rest, waits_for, calls, end.arranged.seam.ends_with)

    def _written(self, run: _Run) -> tuple[Written, frozenset[Entry]]:
        """What a run from this position adds to the request, and all entries without a seq. The
        others stand in the order of their messages, which does not depend on the seams."""
        elements = run.body.pop(self.list_name)
        members = {} if self._seam.has_begun else run.body
        if not (entries := run.omitted.entries()):
            return Written(members, elements), self._unplaced
        unplaced = {each for each in entries if each[0] is None and not each[3]}
        placed = sorted((e for e in entries if e not in unplaced), key=lambda each: each[0] or 0)
        return Written(members, elements, _listed(placed)), self._unplaced | unplaced


_WITH_MARKS = ("anthropic", "bedrock")
"""Formats whose dialects report cache marks."""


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
        return Writer(Target(HISTORY, format=format), measure, Seam(), Room(0))
    find_dialect(format)
    rules = find_rules(format, model or "")
    target = Target(rules, plain_name(model or ""), rewritten_seq, rewritten_version, format)
    target = target._replace(find_original=partial(sent_original, format, rules.model), alias=alias)
    omitted = Omissions()
    of_tools = write_tools(tools, format, omitted) if tools and rules.tools else {}
    for position in range(len(tools) if tools and not rules.tools else 0):
        omitted.add_tool(position, "the model takes no tools")
    room = Room(max(0, CACHE_MARKS_MAX - count_marks(of_tools)))
    first = instructions_message(instructions) if instructions else None
    written = Written(of_tools, [], _listed(omitted.entries())) if tools else None
    return Writer(target, measure, Seam(), room, None, first, written)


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


def _listed(entries: Iterable[Entry]) -> list[dict[str, Any]]:
    return [
        {"seq": seq, "part": part, "why": why} | ({"setting": setting} if setting else {})
        for seq, part, why, setting in entries
    ]


def _as_stored(call: Piece) -> dict[str, Any]:
    pieces = to_pieces({**call.message, "parts": [call.part]})
    stored = next(piece for piece in pieces if piece.kind == CALL)
    value = anthropic.input_object(stored.value)
    return {"id": stored.call_id, "name": stored.name, "input": value}
