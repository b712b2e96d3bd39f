"""A window as it was written for one format and model, and how far the writer has come.

    position = written.resume(epoch, facts)
    if not await written.write(facts, bodies_from(position), sealed_count):
        ...    # once more: the position is now 0
    pieces, _ = written.document.render(base)

A step writes only the messages that are not settled. A write from nothing is the same, in slices.
"""

from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple

import msgspec

from context_node import formats
from context_node.admission.scheduler import in_thread, next_slice
from context_node.messages.file_members import for_clients
from context_node.messages.file_stubs import file_keys, inline_bytes, may_have_files
from context_node.service.base.models import about_model
from context_node.service.windows.elements import Elements
from context_node.service.windows.patches import Array, Document, Member, member
from context_node.tokens.counting import may_block
from context_node.tokens.files import measure

SLICE_BYTES = 48 * 1024
"""Size of the messages that are written before other requests run: about 3 ms."""

THREAD_ABOVE_BYTES = 8 * SLICE_BYTES
"""A slice grows while the writer settles nothing. Above this size a thread writes it."""

UNSENT_MAX = 1000
"""Most messages that `omitted` names because they never were in the window."""

_decode = msgspec.json.Decoder().decode
_encode = msgspec.json.Encoder().encode
_members = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode


class Facts:
    """What a window says besides its messages, for a read in `format`. `rendered` is from
    `render_facts`. The read is for the context's own model unless it names another one; with a
    `family`, `model` is an alias."""

    def __init__(self, rendered: bytes, format: str, model: str | None, family: str | None) -> None:
        self.format = format
        self._members = members = _members(rendered)
        self.settings: dict[str, msgspec.Raw] = {
            name: members.pop(name) for name in ("instructions", "tools") if name in members
        }
        own = self._value("model")
        self._alias: str | None = model or own
        self._model = family or model
        if not self._model or self._model == own:
            self._model = self._value("model_family") or own
        elif format != formats.PARTS:
            members.pop("warnings", None)
            # The window is fitted to this model, so its budget needs no warning.
            for name, value in about_model(self._model, 0).items():
                members[name] = msgspec.Raw(_encode(value))
        self._rewritten_version: int = self._value("rewritten_version")
        self._rewritten_seq: int = self._rewritten_version and self._value("stable_through_seq")

    @property
    def origin(self) -> tuple[object, ...]:
        """Equal for facts with equal writers. `prefix_hash` covers instructions and tools."""
        rewrite = self._rewritten_seq, self._rewritten_version
        return self._model, self._alias, rewrite, self._value("prefix_hash")

    def begin(self) -> formats.Writer:
        """A writer at the beginning of the window."""
        settings = {name: _decode(value) for name, value in self.settings.items()}
        return formats.begin(
            self.format,
            self._model,
            self._rewritten_seq,
            self._rewritten_version,
            instructions=settings.get("instructions"),
            tools=settings.get("tools"),
            measure=measure,
            alias=self._alias,
        )

    def never_joined(self) -> list[dict[str, Any]]:
        """Entries of `omitted` for the newest messages that are missing though no rewrite took
        them."""
        seqs: list[int] = []
        for segment in reversed(self._value("segments")):
            if segment["type"] == "gap":
                first = max(segment["from_seq"], self._rewritten_seq + 1)
                seqs += range(segment["to_seq"], first - 1, -1)[: UNSENT_MAX - len(seqs)]
        why = "a blank message, or a result without its call"
        return [{"seq": seq, "part": None, "why": why} for seq in reversed(seqs)]

    def encode(self, step: formats.Step | None = None) -> bytes:
        """A JSON object without the `settings`, with what the writer's last step says."""
        if step is None:
            return _encode(self._members)
        waiting = {"waits_for": step.waits_for, "waiting_calls": step.waiting_calls}
        return _encode({**waiting, "ends_with": step.ends_with, **self._members})

    def _value(self, name: str) -> Any:
        return _decode(self._members.get(name, b"null"))


class _Encoded(NamedTuple):
    """A `formats.Written` as JSON."""

    members: Mapping[str, Member]
    elements: Sequence[bytes]
    omitted: Sequence[bytes]


class WrittenWindow:
    """One caller at a time may write. If it is cancelled, the next one goes on where it stopped."""

    def __init__(self, references_to: str | None = None) -> None:
        """With the id of its context, the window has references in place of files."""
        self.document: Document | None = None
        """The whole window after a successful `write`. It has stubs, never contents."""
        self.file_bytes = 0
        """The size of the base64 that the stubs of the document stand for."""
        self._references_to = references_to
        self._origin: object = None
        self._given_count = 0
        """The number of items that a writer has seen since the origin."""
        self._begin_again()

    def _begin_again(self) -> None:
        self._writer: formats.Writer | None = None
        self._position = 0
        """The number of settled items."""
        self._members: dict[str, Member] = {}
        self._elements = Elements("messages")
        self._omitted = Elements("omitted")
        self._rest_bytes = 0
        self.file_keys: frozenset[str] = frozenset()
        """The keys of the stubs in the document."""
        self._settled_keys: frozenset[str] = frozenset()
        self._settled_file_bytes = 0

    @property
    def size_bytes(self) -> int:
        """An estimate of its memory."""
        members = sum(len(each.json) for each in self._members.values())
        writer = 0 if self._writer is None else self._writer.size_bytes
        arrays = self._elements.size_bytes + self._omitted.size_bytes
        return arrays + members + writer + self._rest_bytes

    @property
    def can_pack(self) -> bool:
        """Whether `pack` would compress anything."""
        return self._elements.can_pack or self._omitted.can_pack

    @property
    def is_begun(self) -> bool:
        """False if the next write is one from nothing."""
        return self._writer is not None or bool(self._position)

    def pack(self) -> None:
        """Compress what is settled."""
        self._elements.pack()
        self._omitted.pack()

    def resume(self, epoch: object, facts: Facts) -> int:
        """The position of the first item that `write` needs. `epoch` must differ from the last one
        unless the sealed items have only grown at their end."""
        self.document = None
        if (origin := (epoch, facts.origin)) != self._origin:
            self._origin, self._given_count = origin, 0
            self._begin_again()
        return self._position

    async def write(self, facts: Facts, bodies: Sequence[bytes], sealed_count: int) -> bool:
        """Write the items from the position of `resume` on, and make the `document`. Only the
        window's first `sealed_count` items stay as they are. Returns False if earlier items are
        needed too."""
        self.file_keys = self._settled_keys
        if facts.format == formats.PARTS:
            await self._write_parts(facts, bodies, sealed_count)
            return True
        first = self._position
        end = min(len(bodies), self._given_count - first)
        while True:
            start = self._position - first
            end = _slice_end(bodies, start, end)
            self._given_count = max(self._given_count, first + end)
            if self._writer is None:
                self._writer = facts.begin()
                self._elements = Elements(self._writer.list_name)
            text = b"[%b]" % b",".join(bodies[start:end])
            if may_have_files(text):
                self.file_keys |= file_keys(bodies[start:end])
            arguments = self._writer, text, max(0, sealed_count - self._position)
            if len(text) > THREAD_ABOVE_BYTES or may_block(text):
                written = await in_thread(_write, *arguments)
            else:
                written = _write(*arguments)
            if written is None:
                self._begin_again()
                if first:
                    return False
            else:
                step, settled, rest = written
                self._writer = step.writer
                self._settle(settled, step.settled_messages)
                if end == len(bodies):
                    break
            await next_slice()
        rest = self._for_clients(rest)
        omitted = [*rest.omitted, *map(_encode, facts.never_joined())]
        arrays = Array(self._elements, rest.elements), Array(self._omitted, omitted)
        self._finish(arrays, rest._replace(omitted=omitted), facts.encode(step))
        return True

    async def _write_parts(self, facts: Facts, bodies: Sequence[bytes], sealed_count: int) -> None:
        """Stored messages need no writer: their JSON is the elements."""
        if not self._position:
            settings = facts.settings.items()
            self._members = {name: member(name, bytes(value)) for name, value in settings}
        sealed, start = bodies[: max(0, sealed_count - self._position)], 0
        while start < len(sealed):
            if start:
                await next_slice()
            end = _slice_end(sealed, start, start)
            self.file_keys |= file_keys(sealed[start:end])
            self._settle(_Encoded({}, sealed[start:end], ()), end - start)
            start = end
        self.file_keys |= file_keys(bodies[len(sealed) :])
        rest = self._for_clients(_Encoded({}, bodies[len(sealed) :], ()))
        self._finish([Array(self._elements, rest.elements)], rest, facts.encode())

    def _for_clients(self, encoded: _Encoded) -> _Encoded:
        if not self.file_keys:
            return encoded
        shown = partial(for_clients, keys=self.file_keys, references_to=self._references_to)
        members = {name: member(name, shown(each.json)) for name, each in encoded.members.items()}
        return _Encoded(members, [*map(shown, encoded.elements)], encoded.omitted)

    def _file_bytes(self, encoded: _Encoded) -> int:
        texts = [*encoded.elements, *(each.json for each in encoded.members.values())]
        return sum([inline_bytes(text, self.file_keys) for text in texts])

    def _settle(self, settled: _Encoded, item_count: int) -> None:
        if self.file_keys:
            settled = self._for_clients(settled)
            if size := self._file_bytes(settled):
                self._settled_keys = self.file_keys
                self._settled_file_bytes += size
        self._position += item_count
        self._members.update(settled.members)
        self._elements.extend(settled.elements)
        self._omitted.extend(settled.omitted)

    def _finish(self, arrays: Sequence[Array], rest: _Encoded, facts: bytes) -> None:
        texts = [
            facts,
            *rest.elements,
            *rest.omitted,
            *(each.json for each in rest.members.values()),
        ]
        self._rest_bytes = sum(map(len, texts)) + 100 * (len(texts) + len(self.file_keys))
        self.file_bytes = self._settled_file_bytes + self._file_bytes(rest) if self.file_keys else 0
        self.document = Document(arrays, {**self._members, **rest.members}, facts)


def _slice_end(bodies: Sequence[bytes], start: int, end: int) -> int:
    """The end of the next slice. It has the bodies [start, end), which were given before, and at
    least as many bytes again. So a window that never settles costs twice its size, not more."""
    wanted = max(SLICE_BYTES, sum(map(len, bodies[start:end])))
    while wanted > 0 and end < len(bodies):
        wanted -= len(bodies[end])
        end += 1
    return end


def _write(
    writer: formats.Writer, messages: bytes, settle_max: int
) -> tuple[formats.Step, _Encoded, _Encoded] | None:
    step = writer.write(_decode(messages), settle_max)
    return None if step is None else (step, _encoded(step.settled), _encoded(step.rest))


def _encoded(written: formats.Written) -> _Encoded:
    members = {name: member(name, _encode(value)) for name, value in written.members.items()}
    return _Encoded(members, [*map(_encode, written.elements)], [*map(_encode, written.omitted)])
