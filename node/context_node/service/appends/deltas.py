"""Appends a text delta to a streaming message, which gives that open message its next revision.

The leader makes the whole revision, and prepares it as an append would. The command has only the
bytes that the stored revision lacks. docs/design/formats.md ("Deltas") has the reasons.

The leader keeps an `OpenRevision` of the message, so that a delta is counted by its new text:

    revision = OpenRevision(stored_body, tokenizer, model)
    message = revision.grow(delta)
    prepared = revision.prepare(message)

That is only a cache: any leader makes it again from the stored message.
"""

from collections import OrderedDict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from hashlib import blake2b
from typing import Any, NamedTuple

import msgspec
from msgspec.structs import replace

from context_node import vocabularies
from context_node.cluster.replication.command_needs import id_rows
from context_node.cluster.replication.replica import Replica
from context_node.service.appends.appends import Appends, Retry
from context_node.service.lookups import require_context
from context_node.service.preparation import MessagePreparer, tools_in_force
from context_node.service.routing import On, Operations, write
from context_node.state.api.errors import ApiError, InvalidRequest, TooLarge, Unprocessable
from context_node.state.api.requests import Delta
from context_node.state.api.results import Appended
from context_node.state.apply.checks import model_basis
from context_node.state.apply.deltas import check_base
from context_node.state.shard.commands import GrowMessage
from context_node.state.shard.context import Context, IdRow, messages_budget
from context_node.state.shard.message_ids import DIGEST_BYTES
from context_node.state.shard.policies import strategy_for
from context_node.state.shard.splices import find_splices
from context_node.vocabularies import needs_thread
from context_windows import formats, tokens
from context_windows.messages.cuts import WHOLE_TOKENS_MAX, cut_bounds, part_frame
from context_windows.messages.file_stubs import STUB_CHARS, parse_stub
from context_windows.messages.parts import (
    REASONING,
    TEXT,
    PartInfo,
    check_part,
    encode_json,
    part_kind,
    shown_part,
)
from context_windows.preparation.costs import add_sent_beside, count_bare
from context_windows.preparation.new_messages import NewMessage, Part
from context_windows.preparation.prepared_messages import PreparedMessage, prepare_message

REVISIONS_BYTES_MAX = 16 << 20
"""Maximum size of the open messages that a node keeps. They take about twice that in memory."""

REVISION_BYTES_MIN = 4096
"""What a short message counts as."""

LOOP_CHARS_MAX = 128 << 10
"""Longer parts are counted in a thread, also if little of them is new."""


class _Cost(NamedTuple):
    """What depends on a part alone; see `prepare_message`."""

    part: Part
    tokens: int
    output_tokens: int


class OpenRevision:
    """The present revision of an open message, as its client wrote it, with its counts. It is of no
    use after an error."""

    def __init__(self, body: bytes, tokenizer: str, model: str) -> None:
        stored = msgspec.json.decode(body)
        self._tokenizer, self._model = tokenizer, model
        self._role: str = stored["role"]
        self._file_key: str = stored.get("file_key", "")
        self._format: str | None = stored["source"]["format"] if "source" in stored else None
        self._original: Any = {"parts": stored["parts"], "metadata": stored["metadata"]}
        if self._format is not None:
            self._original = formats.as_it_came(stored)
        self._tally = tokens.Tally()
        self._costs: list[_Cost] = []
        self._exact: Sequence[tuple[Part, PartInfo]] = ()
        """The parts and their infos, of the last revision whose cuts were counted."""

    def grow(self, delta: Delta) -> NewMessage:
        """The next revision, as an append of all of it would give it. Raises an `ApiError`."""
        if _new_chars(delta) > delta.message_bytes_max:
            raise _too_large("message", delta.message_bytes_max)
        for index, change in enumerate(delta.changes):
            path = change.path
            if self._format is None and list(path) == ["content"]:
                path = ["parts", 0, "text"]  # A role and a text need no source.
            try:
                self._original = _with_text(self._original, path, change.text)
            except LookupError:
                name = f"changes[{index}].path"
                raise Unprocessable(
                    f"{name} leads to no string of the message; append the whole message.",
                    field=name,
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
            return self._original["parts"], self._original["metadata"], None
        try:
            (read,) = formats.read(self._original, self._format)
        except formats.FormatError as error:
            raise InvalidRequest(str(error), field="changes") from None
        if (read.id, read.role) != (message_id, self._role):
            raise Unprocessable("A delta cannot change the id or the role.", field="changes")
        return read.parts, read.metadata, read.source

    def needs_thread(self, message: NewMessage, delta: Delta) -> bool:
        """Whether `prepare` may block the event loop for too long."""
        if not self._costs:
            return needs_thread(message.parts)
        if _new_chars(delta) > tokens.THREAD_CHARS_MIN:
            return True
        new = [part for at, part in enumerate(message.parts) if self._known(at, part) is None]
        if all(part_kind(part) in (TEXT, REASONING) for part in new):  # They have no files.
            texts = [each for part in new for each in part.values() if type(each) is str]
            return sum(map(len, texts)) > LOOP_CHARS_MAX
        return needs_thread(new, LOOP_CHARS_MAX)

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
        bare = count_bare(tokenizer, [shown_part(part) for part in message.parts], beside, model)
        return prepare_message(message, counts, outputs, cut_tokens=cuts, bare_tokens=bare)

    def note_exact(self, message: NewMessage, prepared: PreparedMessage) -> None:
        """Take the counted cuts of the present revision as the base of later bounds."""
        self._exact = list(zip(message.parts, prepared.parts, strict=True))

    def _known(self, position: int, part: Part) -> _Cost | None:
        known = self._costs[position] if position < len(self._costs) else None
        return known if known is not None and known.part == part else None

    def _count(self, part: Part) -> _Cost:
        tokenizer, model = self._tokenizer, self._model
        cost = tokens.count_part(tokenizer, shown_part(part), model)
        return _Cost(part, cost, tokens.count_outputs(tokenizer, [part], model).get(0, 0))

    def _bounds(
        self, parts: Sequence[Part], counts: Sequence[int], beside: Mapping[int, int]
    ) -> list[tuple[int, ...]] | None:
        if len(parts) != len(self._exact):
            return None
        bounds = []
        for position, (part, count) in enumerate(zip(parts, counts, strict=True)):
            former, info = self._exact[position]
            if count <= WHOLE_TOKENS_MAX or len(part_frame(part)) == len(part):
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


RevisionKey = tuple[bytes, str, str]
"""The digest of a revision, and the tokenizer and the model that count it."""


MessageKey = tuple[str, int]
"""The id of a context, and a seq."""


class OpenRevisions:
    """The revisions that were saved last, one for each message, up to `REVISIONS_BYTES_MAX`."""

    def __init__(self) -> None:
        self._revisions: OrderedDict[MessageKey, tuple[RevisionKey, OpenRevision, int]] = (
            OrderedDict()
        )
        self._size = 0

    def take(self, message: MessageKey, key: RevisionKey | None = None) -> OpenRevision | None:
        """Remove the revision of a message. Returns it if it has this key."""
        if message not in self._revisions:
            return None
        known, revision, size = self._revisions.pop(message)
        self._size -= size
        return revision if known == key else None

    def put(
        self, message: MessageKey, key: RevisionKey, revision: OpenRevision, size_bytes: int
    ) -> None:
        """Keep a revision for the next delta."""
        self.take(message)
        self._revisions[message] = key, revision, max(size_bytes, REVISION_BYTES_MIN)
        self._size += max(size_bytes, REVISION_BYTES_MIN)
        while self._size > REVISIONS_BYTES_MAX:
            self.take(next(iter(self._revisions)))

    def forget(self, context_id: str) -> None:
        """Remove the revisions of a context."""
        for message in [each for each in self._revisions if each[0] == context_id]:
            self.take(message)

    def clear(self) -> None:
        """Remove all revisions."""
        self._revisions.clear()
        self._size = 0


@dataclass(kw_only=True, eq=False)
class Deltas(Operations):
    """The operation that saves a delta."""

    appends: Appends
    preparer: MessagePreparer
    open_revisions: OpenRevisions = field(default_factory=OpenRevisions)

    @write(On.SHARD_LEADER)
    async def append_delta(self, context_id: str, delta: Delta) -> Appended:
        """Add text to the open message. A delta that comes again gets its first result.

        Raises `VersionConflict` if the message is sealed or has another revision than the delta
        expects, `MessageNotFound`, `Unprocessable` for a wrong path, `TooLarge`, and as `append`.
        """
        attempt = partial(self._try_delta, context_id, delta, Retry())
        return await self.proposer.repeat(context_id, attempt)

    async def _try_delta(self, context_id: str, delta: Delta, retry: Retry) -> Appended:
        replica = self.shards.replica_for(context_id)
        asked = msgspec.msgpack.encode([delta.base_version, delta.changes, delta.open])
        digest = blake2b(asked, digest_size=DIGEST_BYTES).digest()
        try:
            base = _find_base(replica, context_id, delta, digest)
        except ApiError:
            await replica.read_barrier()  # A new leader may not have applied the last save yet.
            base = _find_base(replica, context_id, delta, digest)
        if isinstance(base, Appended):
            return base
        command = await self._grow_command(replica, *base, delta, digest)
        return await self.appends.propose(replica, command, retry)

    async def _grow_command(
        self, replica: Replica, context: Context, row: IdRow, delta: Delta, digest: bytes
    ) -> GrowMessage:
        (_, body, _), config = context.recent_row(row.seq), context.meta.config
        counter = config.tokenizer, config.model
        revision = self.open_revisions.take(
            (context.id, row.seq), (row.digest[:DIGEST_BYTES], *counter)
        )
        revision = revision or OpenRevision(body, *counter)
        message = revision.grow(delta)
        # A window that exceeds its budget may cut the message, so it needs the true costs.
        room = messages_budget(context.meta) - context.window.tokens + _cost_now(context, row)
        await vocabularies.load(config.tokenizer)
        # `count_open_cuts` replaces only the bounds of the message that ends the window.
        may_bound = delta.open and row.seq == context.meta.open_seq
        prepared = await self._with_bounds(revision, message, delta) if may_bound else None
        has_cut_bounds = prepared is not None and prepared.tokens <= room
        if prepared is None or not has_cut_bounds:
            (prepared,) = await self.preparer.make(
                [message],
                config.tokenizer,
                model=config.model,
                strategy=strategy_for(config.policy, replica.machine.policies),
                tools=tools_in_force(replica, config, context.preamble.tools),
            )
            revision.note_exact(message, prepared)
        _check_size(message, prepared, delta.message_bytes_max)
        # The context may have been purged while the revision was counted.
        if prepared.stays_open() and replica.context(context.id) is context:
            key = prepared.digest, *counter
            self.open_revisions.put((context.id, row.seq), key, revision, len(prepared.fields))
        return GrowMessage(
            context_id=context.id,
            at_ms=self.now_ms(),
            rules=self.rules,
            incarnation=context.meta.incarnation,
            base_version=delta.base_version,
            message=replace(prepared, fields=b""),
            fields=find_splices(body, prepared.fields),
            delta_digest=digest,
            has_cut_bounds=has_cut_bounds,
            basis=model_basis(config),
        )

    async def _with_bounds(
        self, revision: OpenRevision, message: NewMessage, delta: Delta
    ) -> PreparedMessage | None:
        if revision.needs_thread(message, delta):
            return await self.preparer.in_thread(partial(revision.prepare, message))
        return revision.prepare(message)


def _find_base(
    replica: Replica, context_id: str, delta: Delta, digest: bytes
) -> tuple[Context, IdRow] | Appended:
    """The context and the row of the message that a delta continues, or the first result of a delta
    that comes again. Raises as `check_base`."""
    context = require_context(replica, context_id)
    row = id_rows(context, [delta.message_id], replica.store).get(delta.message_id)
    first = check_base(context, row, delta.base_version, digest, replica.machine.clock_ms)
    assert row is not None
    return first or (context, row)


def _cost_now(context: Context, row: IdRow) -> int:
    """What the window frees at least when the open message leaves it."""
    window = context.window
    last = window.items_from(max(0, window.count - 1))
    return sum([item.tokens for item in last if item.is_message(row.seq)])


def _check_size(message: NewMessage, prepared: PreparedMessage, bytes_max: int) -> None:
    """Raise `TooLarge` if an append would refuse the whole message."""
    if len(prepared.fields) > bytes_max and (
        len(encode_json((message.parts, message.metadata, message.source))) > bytes_max
    ):
        raise _too_large("message", bytes_max)


def _new_chars(delta: Delta) -> int:
    return sum([len(change.text) for change in delta.changes])


def _too_large(name: str, bytes_max: int) -> TooLarge:
    return TooLarge(
        f"With this delta, {name} would have more than {bytes_max} bytes.",
        field=name,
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
