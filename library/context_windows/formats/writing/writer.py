"""Writes a window as a provider's request, incrementally: as the window grows, only its end is
written again. Messages whose output can be reused are called finalized.

    writer = begin("anthropic", "claude-opus-4-5", instructions="Be brief.")
    step = writer.write(messages)
    # The request is step.finalized, and then step.rest.
    later = step.writer.write([*messages[step.finalized_messages :], new])
    # The request is step.finalized, later.finalized, and then later.rest.

The caller must:
1. Keep `Step.finalized` and `Step.writer`, and pass that writer the messages after the finalized
   ones.
2. Call `begin` again if a finalized message or an argument of `begin` changes.
3. Call `begin` again if `write` returns None. The first `write` must then get at least all the
   messages that were given so far. A writer that comes directly from `begin` never returns None.

A large window can be passed in slices. Double the slice if `write` returns None or finalizes
nothing.
"""

import dataclasses
from collections.abc import Iterable, Sequence
from copy import copy
from typing import Any, NamedTuple

import msgspec
from msgspec.structs import replace

from context_windows.formats.dialects import anthropic
from context_windows.formats.omissions import Entry, Omissions, Reason
from context_windows.formats.reading.registry import DIALECTS, LISTS, PARTS, find_dialect
from context_windows.formats.rules.repairs import Repairs, without_top_union
from context_windows.formats.rules.request_rules import HISTORY, Rules, Target, find_rules
from context_windows.formats.turns import (
    CACHE_BREAKPOINTS_MAX,
    SYSTEM,
    Boundary,
    ChangesWindow,
    CrossesBoundary,
    GroupedTurns,
    Room,
    find_boundaries,
    first_held,
    limit_breakpoints,
)
from context_windows.formats.writing.cache_breakpoints import (
    Breakpoints,
    breakpoint_provider,
    first_unfinalized,
    with_breakpoints,
)
from context_windows.formats.writing.grouping import group_turns
from context_windows.formats.writing.labels import has_labels, labelled
from context_windows.formats.writing.media_filter import Measure, MediaFilter, Taken, as_model_reads
from context_windows.formats.writing.preamble import (
    app_names,
    count_breakpoints,
    instructions_message,
    take_instructions,
    unchanged_names,
    write_tools,
)
from context_windows.messages.parts import CALL, Piece, to_pieces
from context_windows.messages.rewrites import Rewrite
from context_windows.messages.shapes import Message, compact
from context_windows.messages.whole_results import without_whole_results
from context_windows.models.catalog import Model


class ProviderWindow(NamedTuple):
    """A window written as a request, ready for a provider's SDK.

    `body` holds the SDK's arguments, such as `system` and `messages`. `omitted` lists everything
    that was dropped, changed or added, as `{"seq", "part", "code", "why"}`: the message's sequence
    number, the part's index or None, an `OmissionCode`, and an explanation.

    The model can answer only if `waits_for` is empty and `ends_with` is not "assistant".
    """

    body: dict[str, Any]
    omitted: list[dict[str, Any]]
    waits_for: Sequence[str] = ()
    """The ids, as written in `body`, of the tool calls at the end that have no result yet."""
    waiting_calls: Sequence[dict[str, Any]] = ()
    """The tool calls that the app still has to run, as `{"id", "name", "input"}`.

    The ids and names are the app's own. The request may use different ones, if the provider would
    reject these.
    """
    ends_with: str = ""
    """The last speaker, ignoring trailing system text: "user" (which includes tool results) or
    "assistant". It is "system" if there is only system text, and "" if there are no messages."""


class Written(msgspec.Struct, frozen=True):
    """One section of a request that is built incrementally: some of its messages, and possibly
    fields such as `tools`. It may share objects with stored messages, so it must not be mutated."""

    fields: dict[str, Any] = {}
    """The request's fields other than its list of messages, such as `system` and `tools`. Each
    field appears in only one section of a request."""
    elements: list[Any] = []
    """This section's entries for the request's list of messages (`messages`, `input` or
    `contents`)."""
    omitted: list[dict[str, Any]] = []
    """The content that was dropped, changed or added in this section. See `ProviderWindow`."""


class Step(msgspec.Struct, frozen=True):
    """The result of one `Writer.write`, in two sections: `finalized` is output that later requests
    can reuse, and `rest` is the end of the request, which must be written again next time."""

    writer: Writer
    """The writer to use for the next `write`. It continues after the first `finalized_messages`
    messages, whose output is reused."""
    finalized_messages: int
    """How many of the given messages have output that later requests can reuse. Leave them out of
    the next `write`. The last message is never among them."""
    finalized: Written
    """The new output that later requests can reuse. Append it to the reusable output of earlier
    steps. It can contain fields, such as `tools`, even if it contains no messages."""
    rest: Written
    """The end of the request: the output for the newest messages, which may still change when more
    messages arrive. The next `write` produces it again."""
    waits_for: Sequence[str] = ()
    """The ids, as written in the request, of the tool calls at its end that have no result yet."""
    waiting_calls: Sequence[dict[str, Any]] = ()
    """The tool calls that have no result yet. See `ProviderWindow.waiting_calls`."""
    ends_with: str = ""
    """The last speaker in the whole request. See `ProviderWindow.ends_with`."""


class _Run(msgspec.Struct):
    """The converted output for a batch of consecutive messages, before cache breakpoints are added
    or removed."""

    writer: Writer
    """The writer that continues after this batch of messages."""
    grouped: GroupedTurns
    body: dict[str, Any]
    omitted: Omissions


class Writer(msgspec.Struct, frozen=True):
    """Writes a window's messages as a request, starting from a fixed position in the window.

    A writer holds the state that the earlier messages have left. It is immutable, so it can be used
    any number of times. `begin` creates the first writer, and each `Step` contains the next.
    """

    _target: Target
    _measure: Measure
    _boundary: Boundary
    _room: Room
    _repairs: Repairs
    _taken: Taken | None = None
    _instructions: Message | None = None
    """The `instructions` setting as a system message; None if this writer's position is already
    past it."""
    _tools: Written | None = None
    """The request's tool definitions; None once the first `write` has returned them."""
    _unplaced: frozenset[Entry] = frozenset()
    """The changes to report in `omitted` for messages that have no sequence number, such as
    summaries. They are collected here, and listed once at the end of the report."""
    _breakpoints: Breakpoints = Breakpoints()

    @property
    def format(self) -> str:
        return self._target.format

    @property
    def list_name(self) -> str:
        """The name of the request field that holds the messages, such as "messages" or
        "contents"."""
        return LISTS.get(self.format, "messages")

    @property
    def size_bytes(self) -> int:
        """An estimate of the memory that this writer keeps alive, if it came from a `Step`."""
        sources = self._taken.citations.size_bytes if self._taken else 0
        instructions = len(compact(self._instructions)) if self._instructions else 0
        return 1500 + self._boundary.size_bytes + sources + instructions

    def write(self, messages: Sequence[Message], finalize_max: int | None = None) -> Step | None:
        """Convert the messages that follow this writer's position into the request's format.

        The result separates the output that later requests can reuse, for at most `finalize_max`
        messages, from the rest. Returns None if the messages would change output that was returned
        for reuse earlier; the caller must then start over with `begin`.
        """
        messages = [*map(without_whole_results, messages)]
        last = max(0, len(messages) - 1)
        last = last if finalize_max is None else min(last, finalize_max)
        if self.format == PARTS:
            finalized, rest = list(messages[:last]), list(messages[last:])
            return Step(self, last, Written({}, finalized), Written({}, rest))
        if not self._boundary.has_labels and has_labels(messages):
            if self._boundary.has_begun:
                return None  # The earlier messages were not escaped.
            boundary = replace(self._boundary, has_labels=True)
            return replace(self, _boundary=boundary).write(messages, finalize_max)
        if self.format in _WITH_BREAKPOINTS:
            last = min(last, first_held(messages, self._room))
        if self._breakpoints.provider:
            last = min(last, first_unfinalized(messages))
        for position in find_boundaries(messages, last):
            try:
                run = self._run(messages[:position])
                if run.grouped.boundary.is_firm and run.grouped.boundary.has_begun:
                    return self._step(position, run, run.writer._run(messages[position:]))
            except ChangesWindow:
                break
            except CrossesBoundary:
                continue
        try:
            return self._step(0, None, self._run(messages))
        except CrossesBoundary:
            return None

    def with_rewrites(self, old: tuple[Rewrite, ...], new: tuple[Rewrite, ...]) -> Writer | None:
        """Return a writer that goes on as if `begin` had got the changes `new` in place of `old`.
        They must differ only after the messages that this writer has seen.

        Returns None if this writer has changed earlier messages itself, by dropping their files.
        """
        if self._target.rewrites != old:
            return None
        taken = self._taken
        if taken is not None:
            taken = taken._replace(citations=replace(taken.citations, _rewrites=new))
        return replace(self, _target=self._target._replace(rewrites=new), _taken=taken)

    def _run(self, messages: Sequence[Message]) -> _Run:
        """Convert messages to the request's format, as if the window ended with them. Raises
        `CrossesBoundary` if they would change output that was written earlier."""
        target, boundary, omitted = self._target, copy(self._boundary), Omissions()
        messages = as_model_reads(messages, target, boundary, omitted)
        repairs = copy(self._repairs)
        media_filter = MediaFilter(target, self._taken, omitted, self._measure, repairs)
        if self._instructions:
            media_filter.add(self._instructions)
        for message in messages:
            media_filter.add(message)
        if media_filter.rewrites is not target.rewrites:
            target = target._replace(rewrites=media_filter.rewrites)
        messages = media_filter.messages
        if boundary.has_labels:
            messages = [labelled(message, omitted) for message in messages]
        grouped = group_turns(messages, target, boundary, omitted)
        # The Responses API's `instructions` field cannot carry a cache breakpoint.
        has_field = target.format == "openai-responses" and not self._breakpoints.provider
        field = take_instructions(grouped) if has_field else {}
        body = field | DIALECTS[target.format].build_body(grouped, target.rules, omitted)
        writer = Writer(target, self._measure, boundary, self._room, repairs, media_filter.taken())
        return _Run(replace(writer, _breakpoints=self._breakpoints), grouped, body, omitted)

    def _step(self, count: int, finalizing: _Run | None, end: _Run) -> Step:
        """Combine two converted batches of messages into the result of `write`.

        `finalizing` covers the first `count` messages, whose output will be reused, and `end`
        covers the rest. Raises `CrossesBoundary` if cache breakpoints in reused output would have
        to change.
        """
        room = self._room
        breakpoint_blocks = finalizing.grouped.breakpoint_blocks if finalizing else ()
        if breakpoint_blocks or end.grouped.breakpoint_blocks or room.most < CACHE_BREAKPOINTS_MAX:
            room = limit_breakpoints(room, breakpoint_blocks, end.grouped.breakpoint_blocks)
        breakpoints = (
            self._add_breakpoints(finalizing, end)
            if self._breakpoints.provider
            else self._breakpoints
        )
        if finalizing:
            finalized, unplaced = self._written(finalizing)
            writer = replace(
                finalizing.writer, _room=room, _unplaced=unplaced, _breakpoints=breakpoints
            )
        else:
            finalized, writer = Written(), replace(self, _tools=None)
        if tools := self._tools:
            fields, omitted = finalized.fields | tools.fields, tools.omitted + finalized.omitted
            finalized = Written(fields, finalized.elements, omitted)
        rest, unplaced = writer._written(end)
        rest.fields.update({name: end.body[name] for name in _END_FIELDS if name in end.body})
        if unplaced:
            rest.omitted.extend(_listed(sorted(unplaced, key=str)))
        waits_for = [call.call_id for call in end.grouped.waiting]
        calls = [_for_app(call, self._target) for call in end.grouped.waiting]
        ends_with = end.grouped.boundary.ends_with
        return Step(writer, count, finalized, rest, waits_for, calls, ends_with=ends_with)

    def _add_breakpoints(self, finalizing: _Run | None, end: _Run) -> Breakpoints:
        """Add cache breakpoints, in place, to the messages that later requests will reuse
        (`finalizing`) and to those after them (`end`). Returns the state of the breakpoints after
        `finalizing`.

        Raises `CrossesBoundary` if a breakpoint in reused output would have to change.
        """
        name, is_first = self.list_name, not self._boundary.has_begun
        first = (finalizing or end).body
        system = [{"role": SYSTEM, "content": first["system"]}] if first.get("system") else []
        finalized = [*system, *finalizing.body[name]] if finalizing else []
        elements = [*(finalized or system), *end.body[name]]
        annotated, breakpoints = with_breakpoints(
            self._breakpoints, self.format, elements, len(finalized), is_first=is_first
        )
        if system:
            first["system"] = annotated[0]["content"]
        if finalizing:
            finalizing.body[name] = annotated[len(system) : len(finalized)]
        end.body[name] = annotated[len(finalized or system) :]
        return breakpoints

    def _written(self, run: _Run) -> tuple[Written, frozenset[Entry]]:
        """Package a converted batch of messages as a section of the request.

        Also returns the changes reported so far for messages without a sequence number, such as
        summaries. The caller lists these at the end of `omitted`.
        """
        # The other entries are sorted by message, so that their order does not depend on where the
        # window was split.
        elements = run.body.pop(self.list_name)
        names = () if self._boundary.has_begun else run.body
        fields = {name: run.body[name] for name in names if name not in _END_FIELDS}
        if not (entries := run.omitted.entries()):
            return Written(fields, elements), self._unplaced
        unplaced = {each for each in entries if each[0] is None and not each[4]}
        placed = sorted((e for e in entries if e not in unplaced), key=lambda each: each[0] or 0)
        return Written(fields, elements, _listed(placed)), self._unplaced | unplaced


_END_FIELDS = ("container",)
"""The fields of a request that depend on how it ends, and so are never reused."""

_WITH_BREAKPOINTS = ("anthropic", "bedrock")
"""The formats in which the app's own cache breakpoints are counted, and removed if they exceed the
provider's limit."""


def begin(
    format: str,
    model: Model | None = None,
    rewrites: tuple[Rewrite, ...] = (),
    *,
    instructions: Any = None,
    tools: Any = None,
    measure: Measure = lambda _: 0,
    alias: str | None = None,
    images_max: int | None = None,
    cache_marks: bool = False,
) -> Writer:
    """Create a `Writer` at the start of a window. Raises `FormatError` for an unknown format.

    - `rewrites`: the changes that were made to the window's earlier messages, such as compactions.
    - `instructions` and `tools`: the settings, as the client gave them.
    - `measure`: returns the size of an image or PDF. Without it, pixels and pages are not limited.
    - `alias`: the app's own name for `model`.
    - `images_max`: the maximum number of images that the model's server accepts.
    - `cache_marks`: whether to add the cache breakpoints that the provider needs.
    """
    if format == PARTS:
        return Writer(Target(HISTORY, format=format), measure, Boundary(), Room(0), Repairs())
    find_dialect(format)
    rules = find_rules(format, model or "")
    if images_max is not None:
        rules = dataclasses.replace(rules, images_max=images_max)
    unchanged = unchanged_names(tools or [], format, rules)
    renamed = app_names(tools or [], unchanged)
    target = Target(rules, rewrites, format, alias=alias, app_names=renamed)
    omitted = Omissions()
    repairs = Repairs()
    tool_fields = _tool_fields(tools, target, unchanged, repairs, omitted) if tools else {}
    if tools is not None:
        target = target._replace(rules=_rules_for_tools(rules, format, tool_fields))
        if format == "anthropic":
            repairs.tool_names = _tool_names(tool_fields)
    provider = breakpoint_provider(format, rules.model) if cache_marks else ""
    breakpoints = Breakpoints(provider, count_breakpoints(tool_fields))
    room = Room(max(0, CACHE_BREAKPOINTS_MAX - breakpoints.used))
    first = instructions_message(instructions) if instructions else None
    written = Written(tool_fields, [], _listed(omitted.entries())) if tools else None
    return Writer(
        target, measure, Boundary(), room, repairs, None, first, written, _breakpoints=breakpoints
    )


def _tool_fields(
    tools: Any, target: Target, unchanged: set[str], repairs: Repairs, omitted: Omissions
) -> dict[str, Any]:
    """The fields of the request that define `tools`; empty if the model accepts none of them."""
    if target.is_claude or not target.rules.top_level_unions:
        tools = _repaired_tools(tools, target, repairs, omitted)
    if target.rules.tools:
        return write_tools(tools, target.format, unchanged, omitted)
    for position in range(len(tools)):
        omitted.add_tool(position, "tool_dropped", "the model takes no tools")
    return {}


def _rules_for_tools(rules: Rules, format: str, tool_fields: dict[str, Any]) -> Rules:
    """Return the rules, adjusted so that the request contains no kind of tool call that its tool
    definitions (`tool_fields`) do not allow."""
    if format == "bedrock" and not tool_fields:
        return dataclasses.replace(rules, tools=False)  # Tool calls require a `toolConfig`.
    if format == "openai":
        kinds = [tool.get("type") for tool in tool_fields.get("tools", ())]
        if kinds and "custom" not in kinds:
            return dataclasses.replace(rules, custom_calls=False)
    return rules


def _tool_names(tool_fields: dict[str, Any]) -> frozenset[str] | None:
    """The names of an Anthropic request's tools; None if one has no name, like an MCP toolset."""
    names = [tool.get("name") for tool in tool_fields.get("tools", ())]
    return frozenset(map(str, names)) if all(names) else None


def _repaired_tools(tools: Any, target: Target, repairs: Repairs, omitted: Omissions) -> Any:
    repaired = []
    for position, tool in enumerate(tools.values() if isinstance(tools, dict) else tools):
        flat = without_top_union(tool)
        if flat != tool:
            why = "the union at the top of its schema is one object"
            omitted.add_tool(position, "converted", why)
        reasons: list[Reason] = []
        repaired.append(repairs.repaired(flat, False, reasons) if target.is_claude else flat)
        for code, why in reasons:
            omitted.add_tool(position, code, why)
    return dict(zip(tools, repaired, strict=True)) if isinstance(tools, dict) else repaired


def write_window(
    messages: Sequence[Message], format: str, *arguments: Any, **settings: Any
) -> ProviderWindow:
    """Write a whole window as a request that the provider accepts. The remaining arguments are
    passed to `begin`."""
    writer = begin(format, *arguments, **settings)
    step = writer.write(messages, finalize_max=0)
    assert step is not None
    finalized, rest = step.finalized, step.rest
    body = {**rest.fields, writer.list_name: rest.elements, **finalized.fields}
    omitted = finalized.omitted + rest.omitted
    return ProviderWindow(body, omitted, step.waits_for, step.waiting_calls, step.ends_with)


def _listed(entries: Iterable[Entry]) -> list[dict[str, Any]]:
    return [
        {"seq": seq, "part": part, "code": code, "why": why}
        | ({"setting": setting} if setting else {})
        for seq, part, code, why, setting in entries
    ]


def _for_app(call: Piece, target: Target) -> dict[str, Any]:
    """Describe a tool call that the app must run, as `{"id", "name", "input"}`. The id and the name
    are the app's own, even if the request uses different ones."""
    pieces = to_pieces({**call.message, "parts": [call.part]})
    stored = next(piece for piece in pieces if piece.kind == CALL)
    value = anthropic.input_object(stored.value)
    name = target.app_names.get(stored.name, stored.name)
    return {"id": stored.call_id, "name": name, "input": value}
