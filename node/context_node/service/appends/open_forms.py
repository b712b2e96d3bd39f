"""What a leader keeps of an open message, so that a delta is counted by its new text.

    form = OpenForm(stored_body, tokenizer, model)
    message = form.grow(delta)
    prepared = form.prepare(message)

A form is only a cache: any leader makes it again from the stored message.
"""

from collections import OrderedDict
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import msgspec

from context_node import formats, tokens
from context_node.contexts.api.errors import InvalidRequest, TooLarge, Unprocessable
from context_node.contexts.api.requests import Delta, NewMessage, Part
from context_node.contexts.shard.prepared_messages import PreparedMessage, prepare_message
from context_node.messages.cuts import WHOLE_TOKENS_MAX, cut_bounds, part_frame
from context_node.messages.file_stubs import STUB_CHARS, parse_stub
from context_node.messages.parts import (
    REASONING,
    TEXT,
    PartInfo,
    check_part,
    encode_json,
    part_kind,
    shown_part,
    with_short_arguments,
)
from context_node.service.base.preparation import add_sent_beside, count_bare

FORMS_BYTES_MAX = 16 << 20
"""Maximum size of the open messages that a node keeps. They take about twice that in memory."""

FORM_BYTES_MIN = 4096
"""What a short message counts as."""

LOOP_CHARS_MAX = 128 << 10
"""Longer parts are counted in a thread, also if little of them is new."""


class _Cost(NamedTuple):
    """What depends on a part alone; see `prepare_message`."""

    part: Part
    tokens: int
    output_tokens: int
    argument_tokens: int


class OpenForm:
    """The present form of an open message, as its client wrote it, with its counts. It is of no use
    after an error."""

    def __init__(self, body: bytes, tokenizer: str, model: str) -> None:
        stored = msgspec.json.decode(body)
        self._tokenizer, self._model = tokenizer, model
        self._role: str = stored["role"]
        self._file_key: str = stored.get("file_key", "")
        self._format: str | None = stored["source"]["format"] if "source" in stored else None
        self._written: Any = {"parts": stored["parts"], "metadata": stored["metadata"]}
        if self._format is not None:
            self._written = formats.as_it_came(stored)
        self._tally = tokens.Tally()
        self._costs: list[_Cost] = []
        self._exact: Sequence[tuple[Part, PartInfo]] = ()
        """The parts and their infos, of the last form whose cuts were counted."""

    def grow(self, delta: Delta) -> NewMessage:
        """The next form, as an append of all of it would give it. Raises an `ApiError`."""
        if _new_chars(delta) > delta.message_bytes_max:
            raise _too_large("message", delta.message_bytes_max)
        for index, change in enumerate(delta.changes):
            path = change.path
            if self._format is None and list(path) == ["content"]:
                path = ["parts", 0, "text"]  # A role and a text need no source.
            try:
                self._written = _with_text(self._written, path, change.text)
            except LookupError:
                field = f"changes[{index}].path"
                raise Unprocessable(
                    f"{field} leads to no string of the message; append its whole form.",
                    field=field,
                ) from None
        parts, metadata, source = self._read(delta.message_id)
        for index, part in enumerate(parts):
            try:
                check_part(part, f"message.parts[{index}]")
            except formats.FormatError as error:
                raise InvalidRequest(str(error), field=error.field) from None
        if len(encode_json(metadata)) > delta.metadata_bytes_max:
            raise _too_large("message.metadata", delta.metadata_bytes_max)
        return NewMessage(
            self._role,
            parts,
            metadata,
            id=delta.message_id,
            source=source,
            window_version=delta.window_version if self._role == "assistant" else None,
            open=delta.open,
            file_key=self._file_key,
        )

    def _read(self, message_id: str) -> tuple[Any, Any, Any]:
        """The parts, the metadata and the source of the message."""
        if self._format is None:
            return self._written["parts"], self._written["metadata"], None
        try:
            (read,) = formats.read(self._written, self._format)
        except formats.FormatError as error:
            raise InvalidRequest(str(error), field="changes") from None
        if (read.id, read.role) != (message_id, self._role):
            raise Unprocessable("A delta cannot change the id or the role.", field="changes")
        return read.parts, read.metadata, read.source

    def needs_thread(self, message: NewMessage, delta: Delta) -> bool:
        """Whether `prepare` may block the event loop for too long."""
        if not self._costs:
            return not tokens.is_loaded(self._tokenizer) or tokens.needs_thread(message.parts)
        if _new_chars(delta) > tokens.THREAD_CHARS_MIN:
            return True
        new = [part for at, part in enumerate(message.parts) if self._known(at, part) is None]
        if all(part_kind(part) in (TEXT, REASONING) for part in new):  # They have no files.
            texts = [each for part in new for each in part.values() if type(each) is str]
            return sum(map(len, texts)) > LOOP_CHARS_MAX
        return tokens.needs_thread(new, LOOP_CHARS_MAX)

    def prepare(self, message: NewMessage) -> PreparedMessage | None:
        """As `prepare_all`, but with upper bounds for the cuts of parts that have grown. None if it
        has no such bounds."""
        tokenizer, model = self._tokenizer, self._model
        with self._tally.round():
            self._costs = costs = [
                self._known(position, part) or self._count(part)
                for position, part in enumerate(message.parts)
            ]
            counts = tokens.with_markup(tokenizer, [cost.tokens for cost in costs], model)
            stored = {"role": message.role, "parts": message.parts, "source": message.source}
            beside = add_sent_beside(counts, stored, tokenizer, model)
        cuts = self._bounds(message.parts, counts, beside)
        if cuts is None:
            return None
        outputs = {position: cost.output_tokens for position, cost in enumerate(costs)}
        arguments = {position: cost.argument_tokens for position, cost in enumerate(costs)}
        bare = count_bare(tokenizer, [shown_part(part) for part in message.parts], beside, model)
        return prepare_message(message, counts, outputs, arguments, True, cuts, bare)

    def note_exact(self, message: NewMessage, prepared: PreparedMessage) -> None:
        """Take the counted cuts of the present form as the base of later bounds."""
        self._exact = list(zip(message.parts, prepared.parts, strict=True))

    def _known(self, position: int, part: Part) -> _Cost | None:
        known = self._costs[position] if position < len(self._costs) else None
        return known if known is not None and known.part == part else None

    def _count(self, part: Part) -> _Cost:
        tokenizer, model = self._tokenizer, self._model
        cost = tokens.count_part(tokenizer, shown_part(part), model)
        short = with_short_arguments(part)
        saved = 0 if short is part else max(0, cost - tokens.count_part(tokenizer, short, model))
        return _Cost(part, cost, tokens.count_outputs(tokenizer, [part], model).get(0, 0), saved)

    def _bounds(
        self, parts: Sequence[Part], counts: Sequence[int], beside: Mapping[int, int]
    ) -> list[tuple[int, ...]] | None:
        if len(parts) != len(self._exact):
            return None
        bounds = []
        for position, (part, count) in enumerate(zip(parts, counts, strict=True)):
            former, info = self._exact[position]
            if count <= WHOLE_TOKENS_MAX:
                cuts: tuple[int, ...] = ()
            elif count == info.tokens and part == former:
                cuts = info.cut_tokens
            elif part_frame(part) == part_frame(former):
                # The deepest cut has all that stays of a part.
                frame = min([info.tokens, *info.cut_tokens[-1:]]) + beside.get(position, 0)
                cuts = cut_bounds(part, frame, count)
            else:
                return None
            bounds.append(cuts)
        return bounds


def check_size(message: NewMessage, prepared: PreparedMessage, bytes_max: int) -> None:
    """Raise `TooLarge` if an append would refuse the whole message."""
    if len(prepared.fields) > bytes_max and (
        len(encode_json((message.parts, message.metadata, message.source))) > bytes_max
    ):
        raise _too_large("message", bytes_max)


def _new_chars(delta: Delta) -> int:
    return sum([len(change.text) for change in delta.changes])


def _too_large(field: str, bytes_max: int) -> TooLarge:
    return TooLarge(
        f"With this delta, {field} would have more than {bytes_max} bytes.",
        field=field,
        bytes_max=bytes_max,
    )


def _with_text(value: Any, path: Sequence[str | int], text: str) -> Any:
    """A copy of JSON with more text in one string. Raises `LookupError` if there is none, or if
    it ends with a file."""
    if not path and type(value) is str and not parse_stub(value[-STUB_CHARS:]):
        return value + text
    if not path or (type(value), type(path[0])) not in ((dict, str), (list, int)):
        raise LookupError(path)
    copy = value.copy()
    copy[path[0]] = _with_text(value[path[0]], path[1:], text)
    return copy


FormKey = tuple[bytes, str, str]
"""The digest of a form, and the tokenizer and the model that count it."""


class OpenForms:
    """The forms that were saved last, one for each context, up to `FORMS_BYTES_MAX`."""

    def __init__(self) -> None:
        self._forms: OrderedDict[str, tuple[FormKey, OpenForm, int]] = OrderedDict()
        self._size = 0

    def take(self, context_id: str, key: FormKey | None = None) -> OpenForm | None:
        """Remove the form of a context. Returns it if it has this key."""
        if context_id not in self._forms:
            return None
        known, form, size = self._forms.pop(context_id)
        self._size -= size
        return form if known == key else None

    def put(self, context_id: str, key: FormKey, form: OpenForm, size_bytes: int) -> None:
        """Keep a form for the next delta."""
        self.take(context_id)
        self._forms[context_id] = key, form, max(size_bytes, FORM_BYTES_MIN)
        self._size += max(size_bytes, FORM_BYTES_MIN)
        while self._size > FORMS_BYTES_MAX:
            self.take(next(iter(self._forms)))

    def clear(self) -> None:
        """Remove all forms."""
        self._forms.clear()
        self._size = 0
