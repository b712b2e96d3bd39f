"""The order that providers ask for.

`arrange` is the second of the three steps from stored messages to a provider's request. It holds
for every format; what differs between them comes as `ModelRules`. Invariant: messages appended
behind what a model has answered change nothing before that answer, unless they bring an older call
its result.
"""

from collections.abc import Callable, Mapping, Sequence
from types import MappingProxyType
from typing import Any, NamedTuple

from context_node.formats import acceptance
from context_node.formats.acceptance import ModelRules
from context_node.formats.arrivals import Arrivals
from context_node.formats.calls import MARKER_ADDED, Calls, give, result_for
from context_node.formats.names import plain_name
from context_node.formats.originals import report_lost_members
from context_node.formats.seams import CrossesSeam, LastTurn, Seam
from context_node.formats.templates import for_template
from context_node.formats.turns import (
    AS_USER,
    ASSISTANT,
    OPENING_TEXT,
    SYSTEM,
    USER,
    Arrangement,
    Omissions,
    Turn,
)
from context_node.messages.cuts import CUT_TEXT
from context_node.messages.outputs import contents
from context_node.messages.parts import (
    APPROVAL_REQUEST,
    APPROVAL_RESPONSE,
    CALL,
    MARKER_TEXT,
    NO_OUTPUT,
    OTHER,
    REASONING,
    RESULT,
    TEXT,
    Piece,
    Signature,
    is_hosted,
    text_piece,
    to_pieces,
)
from context_node.messages.shapes import Message, Part, compact, source_format, string_or_empty

_SPEAKERS = {"system": SYSTEM, "developer": SYSTEM, "assistant": ASSISTANT, "model": ASSISTANT}

MAKERS: dict[str, tuple[str, ...]] = {
    "anthropic": ("claude",),
    "google": ("gemini",),
    "openai": ("gpt", "o", "codex", "chatgpt"),
}
"""Beginnings of the names of models whose signatures a provider reads."""


class Target(NamedTuple):
    """For whom messages are arranged."""

    rules: ModelRules
    model: str = ""
    """Its plain name, "" if unknown."""
    rewritten_seq: int = 0
    """The newest seq at the last rewrite of the window, 0 if there was none."""
    rewritten_version: int = 0
    """The context's version after that rewrite."""
    format: str = ""
    """Of the request."""
    tool_names: Mapping[str, str] = MappingProxyType({})
    """By call id, for results in a history whose calls are elsewhere."""
    find_original: Callable[[Message], dict[str, Any] | None] = lambda _: None
    """Gives a message as it came, if that was in the format of the request."""
    alias: str | None = None
    """The app's own name for the model, under which a server may sign its answers."""

    def _writer(self, message: Message) -> str | None:
        """The plain name of the model that wrote a message, if that says it."""
        writer = message["metadata"].get("model")
        if not isinstance(writer, str):
            return None
        return self.model if writer == self.alias else plain_name(writer)

    def is_other_writer(self, message: Message) -> bool:
        """Whether the message says that another model wrote it."""
        return bool(self.model) and self._writer(message) not in (None, self.model)

    def reads(self, signature: Signature, piece: Piece) -> bool:
        """Whether the model accepts the signature of a piece: it is its own, and what stood before
        it still does."""
        message = piece.message
        is_bound = self.rules.bound_thinking and signature.provider == "anthropic"
        if is_bound and self._is_before_rewrite(message, piece.position):
            return False
        came_in = source_format(message) or self.format
        if is_bound and came_in.removesuffix("-model") != self.format.removesuffix("-model"):
            return False  # Another SDK writes what stood before it in another way.
        writer = self._writer(message)
        if writer is None:
            return True
        if self.model:
            return writer == self.model
        return writer.startswith(MAKERS[signature.provider])

    def _is_before_rewrite(self, message: Message, position: int) -> bool:
        """Whether the model wrote a part before the last rewrite, for a window from before it, or
        for one without the messages that came while it wrote."""
        if (message["seq"] or 0) <= self.rewritten_seq or position < message.get("overtaken", 0):
            return True
        version = message.get("window_version")
        return version is not None and version < self.rewritten_version

    def takes(self, part: Part) -> bool:
        """Whether a `custom` part of the AI SDK, such as `anthropic.message_start`, is for the
        model's provider. Packages of others may refuse the whole conversation."""
        if part["type"] != "custom" or not self.model:
            return True
        provider = string_or_empty(part.get("kind")).partition(".")[0]
        return self.model.startswith(MAKERS.get(provider, ()))

    def shares_tools_with(self, message: Message) -> bool:
        """Whether the tools that the writer's provider ran are the model's provider's too."""
        writer = self._writer(message)
        if not self.model:
            return True
        if writer is None:
            return self.model.startswith(MAKERS["anthropic"] + MAKERS["openai"])
        return writer.partition("-")[0] == self.model.partition("-")[0]


def arrange(
    messages: Sequence[Message], target: Target, seam: Seam, omitted: Omissions
) -> Arrangement:
    """Put the messages behind a seam into turns, each result to its call, and system text where it
    may stand. Moves the seam. Raises `CrossesSeam`."""
    turns: list[Turn] = []
    calls = Calls(target.rules, seam, omitted)
    arrivals = Arrivals(messages, seam, omitted)
    for message in messages:
        speaker = _SPEAKERS.get(message["role"], USER)
        if arrivals.pending:
            arrivals.announce(turns, message, speaker)
        if "shortened" in message:
            omitted.add_message(message, "shortened to fit the budget; the history has all of it")
        turn: Turn | None = None
        for piece in _read(message, target, omitted):
            kind = piece.kind
            if piece.signature and not target.reads(piece.signature, piece):
                piece.signature, piece.is_refused = None, True
                why = "a signature that the model would refuse"
                if kind != REASONING:  # The dialects report reasoning.
                    omitted.add_message(message, why, piece.position)
            if kind == RESULT:
                if calls.add_result(piece):
                    if turns and not omitted.has(piece) and piece.value != MARKER_TEXT:
                        arrivals.note(piece, turns[-1])
                else:
                    turns.append(_late(piece, target, omitted))
                    turn = None
                continue
            if kind == OTHER and piece.part["type"] in (APPROVAL_REQUEST, APPROVAL_RESPONSE):
                calls.approve(piece)
                continue
            if kind == CALL and is_hosted(piece) and not target.shares_tools_with(message):
                piece.is_refused = True
                omitted.add(piece, "a call that another provider ran, sent as the app's")
            if kind == OTHER and not target.takes(piece.part):
                piece.is_refused = True
            by = ASSISTANT if kind == CALL else speaker
            if kind == CALL and not turns and seam.turn == (ASSISTANT, False):
                raise CrossesSeam  # It would continue that turn.
            joined = None
            if turn is None and by == ASSISTANT and turns:
                joined = _continued(turns[-1], piece)
            if joined is not None:
                turn = joined
            elif turn is None or turn.speaker != by or _begins_step(piece, turn):
                turn = Turn(by, message, [], [], [])
                if by == ASSISTANT:
                    calls.begin_turn()
                    if turns and turns[-1].speaker == ASSISTANT:
                        turn.pieces = _loose_reasoning(turns[-1])
                turns.append(turn)
            turn.pieces.append(piece)
            if kind == CALL:
                turn.calls.append(piece)
                calls.ask(piece, turn)
    may_go_on = bool(turns and turns[-1].pieces) and turns[-1].pieces[-1].kind == REASONING
    seam.is_firm = not (may_go_on or arrivals.pending)
    arrivals.announce(turns)
    calls.move_seam()
    return _finished(turns, target.rules, seam, omitted)


def _read(message: Message, target: Target, omitted: Omissions) -> list[Piece]:
    """The pieces of a message, with its original if it goes back as it came."""
    if target.rules.is_history:
        return to_pieces(message)
    role, original = message["role"], target.find_original(message)
    is_other = (
        role == ASSISTANT and "model" in message["metadata"] and target.is_other_writer(message)
    )
    if is_other and target.format in _OF_MANY_PROVIDERS and "source" in message:
        original = None

    def keeps_blank(piece: Piece) -> bool:
        is_signed = target.format == "gemini" and piece.signature is not None and not is_other
        is_taken = target.format in _WITH_BLANKS and target.rules.is_openai
        if original is not None and (is_signed or (is_taken and len(piece.message["parts"]) > 1)):
            return True
        omitted.add(piece, "blank text")
        return False

    pieces = to_pieces(message, keeps_blank)
    for piece in pieces:
        piece.original, piece.by_other_model = original, is_other
        if piece.kind == RESULT:
            _report_stand_in(piece, omitted)
    if original is None and not (
        target.format == "ai-sdk" and source_format(message) in ("", "ai-sdk")
    ):
        report_lost_members(message, pieces, target.format, omitted)
    if role not in _ROLES:
        omitted.add_message(message, "sent as a user's message")
    return pieces


_ROLES = {*_SPEAKERS, USER, "tool"}
_OF_MANY_PROVIDERS = ("openai", "langchain")
"""Formats in which one model's unknown fields may be refused by another."""
_WITH_BLANKS = ("openai", "openai-responses")


_STAND_IN = f"an empty result sent as {NO_OUTPUT}"


def _report_stand_in(result: Piece, omitted: Omissions) -> None:
    value, why = result.value, _STAND_IN
    if value == NO_OUTPUT:  # The window has it so already.
        omitted.add_message(result.message, why, result.position)
    elif "state" not in result.part and (
        value is None or (isinstance(value, str) and (not value or value.isspace()))
    ):
        omitted.add(result, why)


def _late(result: Piece, target: Target, omitted: Omissions) -> Turn:
    """A result that stands where it came. Most providers take it as text only."""
    message = result.message
    if target.rules.is_history:
        result.name = target.tool_names.get(result.call_id) or result.name or result.call_id
        call = Piece(CALL, {"type": "tool_call"}, message, result.position, call_id=result.call_id,
                     name=result.name, results=(result,))  # fmt: skip
        return Turn(ASSISTANT, message, [], [call], [result])
    if target.rules.late_results:
        return Turn(USER, message, [result])
    omitted.add(result, "a later result sent as a user's text")
    return Turn(USER, message, _late_text(result))


def _late_text(result: Piece) -> list[Piece]:
    message, position = result.message, result.position
    label = text_piece(f"[later result of {result.name or result.call_id}]", message, position)
    value = contents(result)
    return (
        [label, text_piece(value, message, position)] if isinstance(value, str) else [label, *value]
    )


def _continued(last: Turn, piece: Piece) -> Turn | None:
    """The last turn if a model's piece belongs to it, though it comes in a message of its own:
    reasoning, a text and parallel calls are items of their own in OpenAI's responses."""
    if last.speaker != ASSISTANT:
        return None
    if last.calls:
        return last if piece.kind in (CALL, REASONING) and not last.results else None
    is_reasoning = all(each.kind == REASONING for each in last.pieces)
    return last if piece.kind == CALL or is_reasoning else None


def _begins_step(piece: Piece, turn: Turn) -> bool:
    """Whether a piece of the same message begins a new step of the model."""
    return piece.after_step or (bool(turn.results) and piece.kind != CALL)


def _loose_reasoning(last: Turn) -> list[Piece]:
    """Take the reasoning at the very end, which was for what comes now."""
    loose: list[Piece] = []
    while last.pieces and last.pieces[-1].kind == REASONING:
        loose.insert(0, last.pieces.pop())
    return loose


def _finished(turns: list[Turn], rules: ModelRules, seam: Seam, omitted: Omissions) -> Arrangement:
    if rules.is_history:
        return Arrangement([turn for turn in turns if turn.pieces or turn.calls], seam)
    for turn in turns:
        for piece in turn.pieces:
            if piece.kind == REASONING:
                _drop_last_reasoning(turn, omitted)
                _drop_reasoning_of_cuts(turn, omitted)
                break
    turns = [turn for turn in turns if turn.pieces]
    waiting = _close(turns, omitted)
    if waiting:  # so that the results can be appended
        last = max(position for position, turn in enumerate(turns) if turn.speaker == ASSISTANT)
        if rules.bound_thinking and any(piece.signature for piece in turns[last].pieces):
            for piece in (piece for turn in turns[last + 1 :] for piece in turn.pieces):
                omitted.add(piece, "system text behind a call that waits for its result")
            del turns[last + 1 :]
        for turn in turns[last + 1 :]:
            omitted.add_message(turn.message, "moved before the calls that wait")
        turns.append(turns.pop(last))
        seam.is_firm = False
    systems = 0
    while not seam.has_begun and systems < len(turns) and turns[systems].speaker == SYSTEM:
        systems += 1
    if rules.system != acceptance.ANYWHERE:
        _place_system_text(turns, systems, seam.turn, rules, omitted)
    if not seam.has_begun and systems < len(turns):
        seam.has_begun, first = True, turns[systems]
        if first.speaker != USER and (rules.opens_with_user or first.calls):
            turns.insert(systems, _opening())
            omitted.add_message(first.message, f"{OPENING_TEXT} added before it")
    if turns:
        seam.turn = LastTurn(turns[-1].speaker, bool(turns[-1].calls))
    if rules.alternates:
        turns = for_template(turns, rules, seam, omitted)
    seam.ends_with = _ends_with(turns, seam.ends_with)
    return Arrangement(turns, seam, waiting)


def _ends_with(turns: list[Turn], earlier: str) -> str:
    """Who speaks last, but for system text behind it. Results are a user's."""
    for turn in reversed(turns):
        if turn.speaker != SYSTEM:
            answered = turn.calls and any(c.results and not is_hosted(c) for c in turn.calls)
            return USER if answered else turn.speaker
    return earlier or (SYSTEM if turns else "")


def _drop_last_reasoning(turn: Turn, omitted: Omissions) -> None:
    """Leave out reasoning that nothing follows: the answer was cut off there."""
    while turn.pieces and turn.pieces[-1].kind == REASONING:
        omitted.add(turn.pieces.pop(), "reasoning that led to nothing")


def _drop_reasoning_of_cuts(turn: Turn, omitted: Omissions) -> None:
    """Leave out OpenAI's reasoning before a shortened item. That has lost its id, and OpenAI
    refuses reasoning without the item that followed it."""
    is_before_cut = False
    for position in reversed(range(len(turn.pieces))):
        piece = turn.pieces[position]
        if piece.kind != REASONING:
            is_before_cut = "shortened" in piece.message and CUT_TEXT in (
                piece.text or compact(piece.value)
            )
        elif is_before_cut and piece.signature and piece.signature.provider == "openai":
            omitted.add(turn.pieces.pop(position), "reasoning that led to a shortened item")


def _close(turns: list[Turn], omitted: Omissions) -> list[Piece]:
    """Give calls without a result a marker, but for those in the last turn: they still wait, and
    are returned."""
    last = next((turn for turn in reversed(turns) if turn.speaker != SYSTEM), None)
    waiting: list[Piece] = []
    for turn in turns:
        for call in turn.calls:
            if call.results:
                continue
            if turn is last:
                waiting.append(call)
            else:
                give(result_for(call, call.message, MARKER_TEXT), call, turn)
                omitted.add_message(call.message, MARKER_ADDED, call.position)
    return waiting


def _place_system_text(
    turns: list[Turn], start: int, before: LastTurn, rules: ModelRules, omitted: Omissions
) -> None:
    """Make system text from `start` on a user's, where the model takes none."""
    is_between = rules.system == acceptance.BETWEEN
    if is_between and before.speaker == SYSTEM and _next_speaker(turns, 0) == USER:
        raise CrossesSeam
    for position in range(start, len(turns)):
        turn = turns[position]
        if turn.speaker != SYSTEM:
            continue
        if position:
            before = LastTurn(turns[position - 1].speaker, bool(turns[position - 1].calls))
        if is_between:
            stays = before != (ASSISTANT, False) and _next_speaker(turns, position) != USER
        else:
            stays = rules.system == acceptance.AFTER_USER and before.speaker != ASSISTANT
        if not stays:
            turn.speaker = USER
            omitted.add_message(turn.message, AS_USER)


def _next_speaker(turns: list[Turn], position: int) -> str:
    return next((turn.speaker for turn in turns[position:] if turn.speaker != SYSTEM), "")


def _opening() -> Turn:
    part = {"type": "text", "text": OPENING_TEXT}
    message: Message = {"seq": None, "id": "start", "role": USER, "parts": [part], "metadata": {}}
    return Turn(USER, message, [Piece(TEXT, part, message, 0, OPENING_TEXT)])
