"""Gives a model only the files, arguments and citations that it takes.

    intake = Intake(target, None, omitted, measure)
    for message in messages:
        intake.add(message)
    arrange(intake.messages, target._replace(rewritten_seq=intake.rewritten_seq), seam, omitted)

This step works on stored parts, so it holds for every format, and for files in a message and in a
tool's result alike. A note stands in place of a file, and `omitted` has each change. A message
depends only on those before it, with one exception: when a request has too many files, the oldest
give way. Then half of the limit is freed, so that the beginning of the window changes rarely.
"""

from collections.abc import Callable
from copy import copy
from functools import cached_property
from typing import Any, NamedTuple

import msgspec

from context_node.formats.arrangement import Target
from context_node.formats.citations import Citations
from context_node.formats.dialects.anthropic import input_object
from context_node.formats.media_rules import Load, MediaRules
from context_node.formats.seams import ChangesWindow
from context_node.formats.turns import Omissions, left_out
from context_node.messages.file_stubs import base64_chars
from context_node.messages.media import GENERATED_IMAGE, Media, document_text, relabelled, text_in
from context_node.messages.outputs import contents, may_hold_media
from context_node.messages.parts import (
    CALL,
    MEDIA,
    OTHER,
    RESULT,
    Piece,
    is_hosted,
    output_field,
    part_kind,
    to_pieces,
)
from context_node.messages.shapes import Message, Part, source_format, string_or_empty

Measure = Callable[[Media], int]
"""The longer side of an inline image in pixels, or the pages of an inline PDF; 0 if unknown."""


class _Place(NamedTuple):
    """Where a part stands, or one item of its output."""

    number: int
    """Of the message in `Intake.messages`."""
    piece: Piece
    output: list[Piece] | None = None
    """The items of the result, as they are sent by now."""
    item: int = 0


class Taken(NamedTuple):
    """What the messages before a seam have brought."""

    load: Load
    citations: Citations


class Intake:
    """The messages behind a seam so far, as the model takes them. `before` is None at the beginning
    of a window."""

    def __init__(
        self, target: Target, before: Taken | None, omitted: Omissions, measure: Measure
    ) -> None:
        self.messages: list[Message] = []
        self.rewritten_seq = target.rewritten_seq
        """The newest seq at the last change of earlier messages, also by files that gave way."""
        self._format = target.format
        self._omitted = omitted
        self._measure = measure
        self._target = target
        self._is_first = before is None
        self._files: list[tuple[_Place, Load]] = []
        self._load = before.load if before else Load()
        self._citations = (
            copy(before.citations)
            if before
            else Citations(target.rewritten_seq, target.rewritten_version, target.format)
        )

    @cached_property
    def _rules(self) -> MediaRules:
        return MediaRules(self._target)

    def taken(self) -> Taken:
        """For the seam behind the messages. No more may be added."""
        return Taken(self._load, self._citations)

    def add(self, message: Message) -> None:
        index = len(self.messages)
        self.messages.append(message)
        self._citations.begin(message)
        if _are_plain(message["parts"]):
            return
        for piece in to_pieces(message):
            place = _Place(index, piece)
            if piece.kind == CALL:
                self._add_call(place)
            elif piece.kind == RESULT:
                self._add_result(place)
            else:
                self._add_content(place)
        if self._files and self._rules.excess(self._load):
            self._make_room(index)

    def _add_call(self, place: _Place) -> None:
        """Arguments are an object. Servers of open models parse those of every earlier call."""
        call = place.piece
        if call.part.get("custom") or is_hosted(call) or _is_object(call.value):
            return
        is_blank = isinstance(call.value, str) and not call.value.strip()
        part = {**call.part, "input": {} if is_blank else input_object(call.value)}
        self._replace(place, part, "arguments that are no object stand in one")

    def _add_result(self, place: _Place) -> None:
        result = place.piece
        if is_hosted(result):
            return
        found = contents(result)
        if not isinstance(found, str):
            for item, piece in enumerate(found):
                if piece.media:
                    self._add_file(place._replace(output=found, item=item), piece, piece.media)
        self._citations.add_sources(self._part_at(place))

    def _add_content(self, place: _Place) -> None:
        piece = place.piece
        media, part = piece.media, piece.part
        if media is not None:
            self._add_file(place, piece, media)
        elif piece.kind == OTHER and (text := self._document_text(piece)):
            self._send_as_text(place, text)
        elif piece.kind == OTHER and part_kind(part) == MEDIA and self._rules.is_lost(piece):
            self._leave_out(place, piece, "a file that the model's provider cannot load")
        elif part["type"] == GENERATED_IMAGE and self._format == "openai-responses":
            self._count(place, Load(file_bytes=base64_chars(string_or_empty(part.get("result")))))
        else:
            self._check_citations(place)
        self._citations.add_sources(self._part_at(place))

    def _part_at(self, place: _Place) -> Part:
        part: Part = self.messages[place.number]["parts"][place.piece.position]
        return part

    def _check_citations(self, place: _Place) -> None:
        if (cited := self._citations.checked(place.piece)) is not place.piece.part:
            self._replace(place, cited, "citations are left out or renumbered: a source left")

    def _document_text(self, piece: Piece) -> str:
        """What a document of text says, if the format has no such block."""
        if piece.part["type"] != "document" or self._rules.has_documents(piece):
            return ""
        text, title = document_text(piece.part), piece.part.get("title")
        if not text.strip():
            return ""
        return f"{title}:\n{text}" if title else text

    def _add_file(self, place: _Place, piece: Piece, media: Media) -> None:
        rules, is_result = self._rules, place.output is not None
        if not rules.keeps_text(piece, media) and (text := text_in(media)):
            self._send_as_text(place, text)
            return
        if why := rules.why_not(piece, media, is_result):
            self._leave_out(place, piece, why)
            return
        load = rules.load(media, self._measure)
        if why := rules.excess(load) or rules.oversize(media, load):
            self._leave_out(place, piece, why)
            return
        if media.is_mislabelled:
            self._replace(place, relabelled(piece.part, media), f"the file is {media.mime}")
        if self._format == "gemini" and (signature := piece.part.get("thoughtSignature")):
            # That of a generated image is as large as the image.
            load = load.plus(Load(file_bytes=base64_chars(string_or_empty(signature))))
        self._count(place, load)

    def _count(self, place: _Place, load: Load) -> None:
        self._files.append((place, load))
        self._load = self._load.plus(load)

    def _make_room(self, newest: int) -> None:
        """Let the oldest files give way: down to half of each exceeded limit, but those of the
        newest message only down to the limit."""
        if not self._is_first:
            raise ChangesWindow
        while excess := self._rules.excess(self._load):
            staying: list[tuple[_Place, Load]] = []
            for place, load in self._files:
                share = 1.0 if place.number == newest else 0.5
                if self._rules.relieves(excess, self._load, load, share):
                    self._load = self._load.plus(load, -1)
                    piece = place.output[place.item] if place.output else place.piece
                    self._leave_out(place, piece, excess)
                else:
                    staying.append((place, load))
            self._files = staying
        seq = self.messages[newest]["seq"] or 0
        self.rewritten_seq = max(self.rewritten_seq, seq)
        self._check_citations_again(seq)

    def _check_citations_again(self, seq: int) -> None:
        """Documents that gave way were sources, and counted in the indexes of the others."""
        self._citations = citations = Citations(seq, 0, self._format)
        for index, message in enumerate(self.messages):
            citations.begin(message)
            for piece in to_pieces(message):
                if piece.kind != CALL:
                    self._check_citations(_Place(index, piece))
                    citations.add_sources(piece.part)

    def _send_as_text(self, place: _Place, text: str) -> None:
        """From another format this is a conversion like any other, and no change."""
        is_own = source_format(place.piece.message) == self._format
        why = "a file of text is sent as text" if is_own else ""
        self._replace(place, _text(text), why)

    def _leave_out(self, place: _Place, piece: Piece, why: str) -> None:
        if piece.part["type"] == GENERATED_IMAGE:
            # The item stays, as OpenAI refuses reasoning without the item that it led to.
            self._replace(place, {**piece.part, "result": None}, why)
            return
        self._citations.lose(piece)
        self._replace(place, _text(left_out([piece])), why)

    def _replace(self, place: _Place, part: Part, why: str) -> None:
        message, position = self.messages[place.number], place.piece.position
        parts = list(message["parts"])
        if place.output is not None:
            place.output[place.item] = msgspec.structs.replace(place.output[place.item], part=part)
            part = self._with_output(parts[position], [each.part for each in place.output])
        parts[position] = part
        self.messages[place.number] = {**message, "parts": parts}
        if why:
            self._omitted.add_message(message, why, position)

    def _with_output(self, result: Part, items: list[Part]) -> Part:
        """A result with other items, in its own shape."""
        is_text = all(item["type"] == "text" for item in items)
        output: Any = "\n".join(item["text"] for item in items) if is_text else items
        # OpenAI's own tools take no other output than theirs.
        made = {name: value for name, value in result.items() if name != "item"}
        if "state" in made and is_text and self._format == "ai-sdk":
            made.pop("output", None)  # No other state passes the tool's `outputSchema`.
            return {**made, "state": "output-error", "errorText": output}
        if "state" not in made and made["type"] == "tool-result":
            return {**made, "output": {"type": "text" if is_text else "content", "value": output}}
        return {**made, output_field(made): output}


def _are_plain(parts: list[Part]) -> bool:
    """Whether every model takes the parts. Most are such, and need not be read into pieces."""
    for part in parts:
        kind = part["type"]
        if kind == "text":
            is_plain = len(part) == 2
        elif kind == "tool_result":
            output = part.get("output", part.get("content"))
            is_plain = isinstance(output, str) and not may_hold_media(output)
        else:
            is_plain = kind in ("tool_call", "tool_use") and isinstance(part.get("input"), dict)
        if not is_plain:
            return False
    return True


def _text(text: str) -> Part:
    return {"type": "text", "text": text}


def _is_object(arguments: Any) -> bool:
    """Whether they are an object, or its JSON."""
    if not isinstance(arguments, str):
        return isinstance(arguments, dict)
    try:
        _members(arguments)
    except (msgspec.DecodeError, UnicodeError, RecursionError):
        return False
    return True


_members = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode
