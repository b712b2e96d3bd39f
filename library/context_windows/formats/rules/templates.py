"""Reshapes turns so that the chat templates of open models accept them.

Chat templates reject, or silently drop, much that hosted APIs accept. All of them accept this
shape: one system message, then alternating user and assistant messages with one text each, and an
assistant message between a tool result and the next user message. Some also need tool calls to be
separate from text, sent one at a time, or written as plain text.

Invariant: adding a turn changes no earlier turn, except the previous one if it has the same
speaker.
"""

from collections.abc import Iterable, Iterator, Sequence

from msgspec.structs import replace

from context_windows.formats.omissions import Omissions
from context_windows.formats.rules.request_rules import Rules
from context_windows.formats.turns import (
    ASSISTANT,
    RECEIVED_TEXT,
    SYSTEM,
    USER,
    Boundary,
    CrossesBoundary,
    LastTurn,
    Turn,
    left_out,
)
from context_windows.messages.outputs import MEDIA_TEXT, text_and_media
from context_windows.messages.parts import CALL, REASONING, TEXT, Piece, envelope_of, text_piece
from context_windows.messages.shapes import Message, compact

# The id makes the text unique. Mistral Nemo's template prints all tools before each message that
# equals the last message.
CONTINUE_TEXT = "[continue %s]"
"""The text of a placeholder user message, for chat templates that require one between the model's
text and its tool calls. `%s` is filled with a tool call's id."""


def for_template(
    turns: Iterable[Turn], rules: Rules, boundary: Boundary, omitted: Omissions
) -> list[Turn]:
    """Return the turns merged, split or padded so that an open model's chat template accepts them.
    System turns must occur only at the start.

    `boundary` describes the turns that were written earlier. Raises `CrossesBoundary` if a new turn
    would have to be merged into one of those.
    """
    shape = _Shape(rules, boundary.template_turn, omitted)
    for turn in turns:
        shape.add(turn)
    boundary.template_turn = shape.last()
    return shape.turns


class _Shape:
    """Collects turns, and reshapes each for a chat template as it is added."""

    def __init__(self, rules: Rules, before: LastTurn, omitted: Omissions) -> None:
        self.turns: list[Turn] = []
        self._before = before
        self._rules = rules
        self._omitted = omitted

    def last(self) -> LastTurn:
        turns = self.turns
        return LastTurn(turns[-1].speaker, bool(turns[-1].calls)) if turns else self._before

    def add(self, turn: Turn) -> None:
        if not all(call.results for call in turn.calls):
            self._append(turn)  # The app needs pending calls and approvals unchanged.
            return
        if turn.speaker == SYSTEM and not self._rules.system_prompt:
            self._omitted.add_message(turn.message, "role_changed", "system text sent as a user's")
            turn = _turn(USER, turn.pieces)
        if self._rules.chat_template:  # Otherwise only the calls change.
            turn = self._joined(self._readable(turn) if turn.speaker == ASSISTANT else turn)
        if not turn.calls:
            self._append(turn)
            return
        turn, media = self._without_media(turn)
        for step in self._steps(turn) if self._rules.tools else self._as_text(turn):
            self._append(step)
        if media:
            self.add(_turn(USER, [_text(MEDIA_TEXT, media[0]), *media]))

    def _readable(self, turn: Turn) -> Turn:
        """Return the model's turn without the reasoning that the template cannot read. Adds a
        placeholder text if neither text nor a tool call remains."""
        pieces = []
        for piece in turn.pieces:
            if piece.kind == REASONING and not (self._rules.reasoning_field or envelope_of(piece)):
                self._omitted.add(piece, "reasoning_dropped", "the model takes no reasoning")
            else:
                pieces.append(piece)
        if not any(piece.kind in (TEXT, CALL) for piece in pieces):
            self._omitted.add_message(
                turn.message, "placeholder_added", "a note added to an answer without text"
            )
            return _turn(ASSISTANT, [*pieces, _text(left_out(turn.pieces), turn.pieces[-1])])
        return turn if len(pieces) == len(turn.pieces) else _turn(ASSISTANT, pieces)

    def _joined(self, turn: Turn) -> Turn:
        """Return the turn with adjacent texts merged. If the previous turn has the same speaker and
        no tool calls, it is removed and merged in too."""
        pieces = turn.pieces
        if self.last() == (turn.speaker, False):
            if not self.turns:
                raise CrossesBoundary
            self._omitted.add_message(
                self.turns[-1].message, "joined", "joined to the message behind it"
            )
            self._omitted.add_message(turn.message, "joined", "joined to the message before it")
            pieces = [*self.turns.pop().pieces, *pieces]
        joined: list[Piece] = []
        for piece in pieces:
            if joined and joined[-1].kind == piece.kind == TEXT:
                if piece.message is turn.message and piece is not turn.pieces[0]:
                    self._omitted.add(piece, "joined", "joined to the text before it")
                self._report_fields(joined[-1], piece)
                joined[-1] = _text(f"{joined[-1].text}\n\n{piece.text}", joined[-1])
            else:
                joined.append(piece)
        is_same = pieces is turn.pieces and len(joined) == len(pieces)
        return turn if is_same else _turn(turn.speaker, joined)

    def _report_fields(self, *texts: Piece) -> None:
        """Report the fields that text pieces lose when they are merged, such as a speaker's
        name."""
        for piece in texts:
            if piece.original is not None:
                self._omitted.add_lost_fields(piece.message, [piece], "")

    def _without_media(self, turn: Turn) -> tuple[Turn, list[Piece]]:
        """Return the turn with the media removed from its tool results, and the removed media."""
        pieces, media = [], []
        for piece in turn.pieces:
            for result in piece.results:
                text, found = text_and_media(result)
                if found:
                    self._omitted.add(result, "moved", "media of a result sent in a user's message")
                    piece = replace(piece, results=(_with_text(result, text),))
                    media += found
            pieces.append(piece)
        return (_turn(ASSISTANT, pieces) if media else turn), media

    def _steps(self, turn: Turn) -> Iterator[Turn]:
        """Yield an assistant turn with tool calls, split into several turns if the chat template
        cannot handle text next to a call, or several calls in one message."""
        rules = self._rules
        texts = [piece for piece in turn.pieces if piece.kind == TEXT]
        if texts and not rules.text_with_calls:
            yield from self._text_steps(texts, turn.calls[0])
            turn = _turn(ASSISTANT, [piece for piece in turn.pieces if piece.kind != TEXT])
        # An unidentified model may verify the signatures, so signed calls stay together.
        is_signed = rules.model.is_unidentified and any(piece.signature for piece in turn.pieces)
        if rules.parallel_calls or len(turn.calls) == 1 or is_signed:
            yield self._in_order(turn)
            return
        first = turn.calls[0]
        yield _turn(ASSISTANT, [*(piece for piece in turn.pieces if piece.kind != CALL), first])
        for call in turn.calls[1:]:
            self._omitted.add_message(
                call.message, "moved", "a parallel call sent in a message of its own", call.position
            )
            yield _turn(ASSISTANT, [call])

    def _text_steps(self, texts: list[Piece], first_call: Piece) -> Iterator[Turn]:
        """The turns that send the model's text separately, before its tool calls."""
        for piece in texts:
            self._omitted.add(piece, "moved", "text beside a call sent in a message of its own")
        yield _turn(ASSISTANT, [_text("\n\n".join(each.text for each in texts), texts[0])])
        if not self._rules.text_before_calls:  # The template needs a user's turn in between.
            yield _turn(USER, [_text(CONTINUE_TEXT % first_call.call_id, texts[0])])

    def _in_order(self, turn: Turn) -> Turn:
        """Return the turn with its tool results in the order of their calls. Most templates print
        no ids, so the model can match them only by order."""
        results = [result for call in turn.calls for result in call.results]
        for result, arrived in zip(results, turn.results, strict=False):
            if result is not arrived:
                self._omitted.add_message(result.message, "moved", "sent in the order of the calls")
        return replace(turn, results=results)

    def _as_text(self, turn: Turn) -> Iterator[Turn]:
        """Convert a turn's tool calls and results to plain text, for a request without tools."""
        texts, results = [], []
        for piece in turn.pieces:
            if piece.kind == TEXT:
                texts.append(piece.text)
            for result in piece.results:
                self._omitted.add(
                    piece, "converted", "a call sent as text: the request has no tools"
                )
                self._omitted.add(
                    result, "converted", "a result sent as text: the request has no tools"
                )
                value = piece.value if isinstance(piece.value, str) else compact(piece.value or {})
                texts.append(f"[call of {piece.name}] {value}")
                kind = "error" if result.is_error else "result"
                results.append(f"[{kind} of {piece.name}] {text_and_media(result)[0]}")
        first = turn.calls[0]
        others = [piece for piece in turn.pieces if piece.kind not in (TEXT, CALL)]
        yield _turn(ASSISTANT, [*others, _text("\n\n".join(texts), first)])
        yield _turn(USER, [_text("\n\n".join(results), first.results[0])])

    def _append(self, turn: Turn) -> None:
        turns = self.turns
        if turn.speaker == USER and self.last().has_calls:
            self._omitted.add_message(
                turn.message, "placeholder_added", "an answer to the results added before it"
            )
            turns.append(_turn(ASSISTANT, [_text(RECEIVED_TEXT, turn.pieces[0])]))
        if _is_rewritten(turn.message):
            # The unchanged steps of an AI SDK UI message would be written together, after this
            # turn. Rewriting the earlier steps too keeps them in order.
            position = len(turns) - 1
            while position >= 0 and _is_step_of(turns[position], turn):
                turns[position] = _turn(ASSISTANT, turns[position].pieces)
                position -= 1
        turns.append(turn)


_REWRITTEN = {"format": "parts"}
"""The value of `source` that marks a message as reshaped for a chat template. Such a message is
built from its parts, instead of being copied as the client sent it."""


def _turn(speaker: str, pieces: Sequence[Piece]) -> Turn:
    """Build a turn from `pieces`, and mark their messages as reshaped, so that the request uses
    these pieces instead of the messages that the client sent."""
    messages = {id(piece.message): _rewritten(piece.message) for piece in pieces}
    pieces = [replace(piece, message=messages[id(piece.message)]) for piece in pieces]
    calls = [piece for piece in pieces if piece.kind == CALL]
    results = [result for call in calls for result in call.results]
    return Turn(speaker, pieces[0].message, pieces, calls, results)


def _rewritten(message: Message) -> Message:
    return message if _is_rewritten(message) else {**message, "source": _REWRITTEN}


def _is_rewritten(message: Message) -> bool:
    return message.get("source") is _REWRITTEN


def _is_step_of(earlier: Turn, turn: Turn) -> bool:
    is_same = earlier.message["parts"] is turn.message["parts"]
    return is_same and earlier.speaker == ASSISTANT and not _is_rewritten(earlier.message)


def _text(text: str, place: Piece) -> Piece:
    """Build new text content that takes the message and position of `place`, so that any change to
    the text is reported for that message part."""
    return text_piece(text, place.message, place.position)


def _with_text(result: Piece, text: str) -> Piece:
    part = {"type": "tool_result"}
    return replace(result, part=part, message=_rewritten(result.message), value=text, original=None)
