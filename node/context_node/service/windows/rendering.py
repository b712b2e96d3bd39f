"""Renders a window as JSON, without repeating the work of earlier reads.

`RenderedWindow` caches the JSON of older messages, so each read converts only the newest.
That also holds after a regeneration or an edit, which leave the start of the window as it was.

A response can also omit what the client already has. This one tells the client to reuse the first
412 messages and the tools from its previous read:

    {"messages": [newer ones], "keep": {"messages": 412, "tools": true}, "base": "…"}

`base` holds hashes of the window's content. The client sends it back with its next read, so any
node can tell what the client has.
"""

from array import array as packed_array
from base64 import urlsafe_b64decode, urlsafe_b64encode
from bisect import bisect_right
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from hashlib import blake2b, sha256
from itertools import accumulate
from struct import Struct
from struct import error as StructError
from typing import Any, NamedTuple

import msgspec
import zstandard

from context_node.admission.scheduler import in_thread, in_thread_if, next_slice
from context_node.state.api.views import WindowMetadata
from context_node.state.messages.file_references import for_clients
from context_node.state.render import preamble_settings, render_window
from context_windows import formats
from context_windows.messages.file_stubs import file_keys, inline_bytes, may_have_files
from context_windows.messages.media import PDF_START
from context_windows.messages.parts import WHOLE_RESULTS
from context_windows.messages.rewrites import Rewrite, agree_through
from context_windows.messages.whole_results import without_whole_results
from context_windows.preparation.tool_hints import with_hints
from context_windows.tokens.media import measure
from context_windows.window.items import Item
from context_windows.window.preambles import Preamble

SLICE_BYTES = 48 * 1024
"""How many bytes of messages are rendered before yielding to other requests: about 3 ms."""

THREAD_ABOVE_BYTES = 8 * SLICE_BYTES
"""Batches of messages above this size are converted to a provider's format in a thread, so that
they do not block the event loop."""

UNSENT_MAX = 1000
"""Windows leave out unusable messages, such as empty ones or tool results without a call. A
response lists at most this many of them in its `omitted` field."""

DIGEST_BYTES = 12

CHUNK_BYTES = 128 * 1024
"""A window's JSON is cached in chunks of about this many bytes, which responses can send without
copying."""

PACKED_BYTES_MIN = 16 * 1024
"""Cached window JSON is compressed only in chunks of at least this many bytes. Smaller ones are not
worth the effort."""

Prefix = tuple[int, bytes]
"""Identifies the first n items of a window's list, such as `messages`, as `(n, hash of their
JSON)`. A client that has cached those items sends this, so that the node can leave them out of its
response. With n = 0, it identifies a whole field, such as `tools`."""

_PREFIX = Struct(f">I{DIGEST_BYTES}s")

_decode = msgspec.json.Decoder().decode
_encode = msgspec.json.Encoder().encode
# These are not thread-safe, so only the event loop may use them.
_compress = zstandard.ZstdCompressor(level=1).compress
_decompress = zstandard.ZstdDecompressor().decompress

_PDF_START = PDF_START.encode()


class Variant(NamedTuple):
    """The options of a window request that affect the JSON output, such as the format and the
    model. Each combination is cached separately."""

    format: str
    model: str | None = None
    """The name of the model that will receive the window, or None for the context's model. It may
    be an alias, such as a deployment name."""
    model_family: str | None = None
    is_fitted: bool = False
    references_to: str | None = None
    """If set, the window has download paths in place of its attached files, and this is the context
    id to use in those paths. If None, the files' contents are embedded."""
    has_segments: bool = True
    has_cache_marks: bool = True

    def other_model(self, metadata: WindowMetadata) -> str | None:
        """Return the model that the client asked for when reading the window. Returns None if it
        named no model, or the one that the context already uses."""
        name = self.model_family or self.model
        return name if name and name != metadata.model else None

    def model_names(self, metadata: WindowMetadata) -> tuple[str | None, str | None]:
        """Return `(real name, name used by the client)` for the model that will receive the window.
        They differ if the client uses an alias, such as a deployment name."""
        own = metadata.model or None
        return self.other_model(metadata) or metadata.model_family or own, self.model or own

    def begin(self, metadata: WindowMetadata, preamble: Preamble) -> formats.Writer:
        """Create the writer that converts a window's messages to the requested SDK format.
        `preamble` holds the system instructions and tool definitions."""
        model, alias = self.model_names(metadata)
        settings = {name: _decode(json) for name, json in preamble_settings(preamble).items()}
        settings |= {"alias": alias, "cache_marks": self.has_cache_marks}
        rewrites = metadata.rewrites or ()
        return formats.begin(self.format, model, rewrites, measure=measure, **settings)

    def whole(self, metadata: WindowMetadata, items: Sequence[Item], preamble: Preamble) -> bytes:
        """Render a complete window as JSON in one pass, without caching."""
        items = with_hints(items, preamble.tools)
        if self.format == formats.PARTS:
            return render_window(metadata, items, preamble)
        writer = self.begin(metadata, preamble)
        step = writer.write([_decode(item.body) for item in items], finalize_max=0)
        assert step is not None
        body = {**step.rest.fields, writer.list_name: step.rest.elements, **step.finalized.fields}
        body["omitted"] = step.finalized.omitted + step.rest.omitted
        return _encode(body)[:-1] + b"," + self.encode(metadata, step)[1:]

    def encode(self, metadata: WindowMetadata, step: formats.Step) -> bytes:
        """Encode a window's `metadata` and `step` as one JSON object. `step` says what the
        conversation is waiting for, such as the result of a tool call."""
        waiting = {"waits_for": step.waits_for, "waiting_calls": step.waiting_calls}
        ending = _encode({**waiting, "ends_with": step.ends_with})
        return ending[:-1] + b"," + _encode(metadata)[1:]


MayRun = Callable[[Mapping[str, Any]], bool]
"""Says whether a call without a result has any approval that it needs."""


class JsonField(NamedTuple):
    """The JSON of one field of a window response, such as `tools`, and its hash. A client can send
    the hash from an earlier response to avoid downloading an unchanged field again."""

    json: bytes
    digest: bytes


def json_field(name: str, json: bytes) -> JsonField:
    """Pair a response field's JSON, such as that of `tools`, with its hash. The hash shows whether
    a client already has this value."""
    return JsonField(json, _chained(_empty_digest(name), json))


class Elements:
    """A JSON array that changes only at its end, such as a window's `messages`, cached as bytes.

        elements = Elements("messages")
        elements.extend([b'{"role":"user"}', b'{"role":"assistant"}'])
        b"".join(elements.read(1))    # b'{"role":"assistant"}'

    Clients cache the windows that they read. The array keeps a hash of each of its prefixes, to
    recognize what a client already has and send only the rest.
    """

    def __init__(self, name: str) -> None:
        self.name = name
        self.count = 0
        self._digests = bytearray(_empty_digest(name))
        """Running hashes of a list such as a window's messages, stored back to back. Hash n covers
        the first n items. They are used to check which items a client already has."""
        self._starts = packed_array("I")
        """The byte offset of each item in an encoded JSON list, such as a window's messages. Used
        to send only the end of the list to a client that already has the beginning."""
        self._chunks: list[bytes] = []
        self._chunk_starts = [0]
        """The byte offsets of the chunks in which a window's JSON is cached. The last offset
        belongs to the chunk that is still being filled."""
        self._packed_count = 0
        """The number of compressed chunks. A window's JSON is cached as a list of chunks, in which
        the compressed ones come first."""
        self._chunks_bytes = 0
        self._newest = bytearray()

    @property
    def size_bytes(self) -> int:
        """The bytes of memory used by this part of a window's cached JSON, including
        bookkeeping."""
        return self._chunks_bytes + len(self._newest) + (DIGEST_BYTES + 4) * len(self._starts)

    @property
    def can_pack(self) -> bool:
        """Whether compressing this part of a cached window would save enough memory to be
        worthwhile."""
        return self._packed_count < len(self._chunks) or len(self._newest) >= PACKED_BYTES_MIN

    def digest(self, count: int) -> bytes:
        """Return a hash of the first `count` elements, such as a window's first messages. It is
        used to check whether a client already has them. `count` must not exceed `self.count`."""
        start = count * DIGEST_BYTES
        return bytes(self._digests[start : start + DIGEST_BYTES])

    def extend(self, elements: Iterable[bytes]) -> None:
        """Append elements, such as a window's messages, to this encoded JSON array. Each element
        must already be JSON."""
        digest = self.digest(self.count)
        for element in elements:
            if self._starts:
                self._newest += b","
            self._starts.append(self._chunk_starts[-1] + len(self._newest))
            self._newest += element
            digest = _chained(digest, element)
            self._digests += digest
            self.count += 1
            if len(self._newest) >= CHUNK_BYTES:
                self._end_chunk()

    def truncate(self, count: int) -> None:
        """Remove all elements but the first `count`."""
        if count >= self.count:
            return
        end = max(0, self._starts[count] - 1)  # Each element but the first follows a comma.
        number = bisect_right(self._chunk_starts, end) - 1
        if number < len(self._chunks):
            chunk = self._chunks[number]
            self._newest = bytearray(_decompress(chunk) if number < self._packed_count else chunk)
        del self._newest[end - self._chunk_starts[number] :]
        del self._chunks[number:]
        del self._chunk_starts[number + 1 :]
        del self._starts[count:]
        del self._digests[(count + 1) * DIGEST_BYTES :]
        self._packed_count = min(self._packed_count, number)
        self._chunks_bytes = sum(map(len, self._chunks))
        self.count = count

    def read(self, position: int) -> list[bytes]:
        """Return the cached JSON for a list, such as a window's messages, from index `position` on.
        Joining the returned chunks gives the comma-separated elements, without brackets."""
        if position >= self.count:
            return []
        start = self._starts[position]
        first = bisect_right(self._chunk_starts, start) - 1
        pieces = [
            _decompress(chunk) if number < self._packed_count else chunk
            for number, chunk in enumerate(self._chunks[first:], first)
        ]
        pieces.append(bytes(self._newest))
        pieces[0] = pieces[0][start - self._chunk_starts[first] :]
        return pieces

    def pack(self) -> None:
        """Compress the cached JSON of a window's messages to save memory. Messages added later stay
        uncompressed until the next call."""
        if len(self._newest) >= PACKED_BYTES_MIN:
            self._end_chunk()
        for number in range(self._packed_count, len(self._chunks)):
            chunk = self._chunks[number]
            # The compressor allocates for the worst case. Copying the result frees the excess.
            self._chunks[number] = packed = bytes(memoryview(_compress(chunk)))
            self._chunks_bytes += len(packed) - len(chunk)
        self._packed_count = len(self._chunks)

    def _end_chunk(self) -> None:
        self._chunks.append(bytes(self._newest))
        self._chunk_starts.append(self._chunk_starts[-1] + len(self._newest))
        self._chunks_bytes += len(self._newest)
        self._newest = bytearray()


class Array:
    """A JSON array in a window response, such as `messages`.

    It joins already cached elements (`finalized`) and new ones (`rest`) without copying them. Do
    not use it after `finalized` has changed.
    """

    def __init__(self, finalized: Elements, rest: Sequence[bytes]) -> None:
        self.name = finalized.name.encode()
        self.count = finalized.count + len(rest)
        self._finalized = finalized
        self._rest = rest
        self._digests = list(accumulate(rest, _chained, initial=finalized.digest(finalized.count)))

    def digest(self, count: int) -> bytes:
        """Return a hash of the array's first `count` elements, such as a window's first messages. A
        client that presents the same hash already has those elements, so they need not be sent
        again."""
        later = count - self._finalized.count
        return self._finalized.digest(count) if later < 0 else self._digests[later]

    def prefixes(self) -> list[Prefix]:
        """Return `(n, hash of the first n items)` for a few prefixes of one of a window's lists,
        such as `messages` or `omitted`.

        A client sends these back with its next read. If one still matches, the node can leave those
        n items out of its response.
        """
        # A new message often changes the last element, but rarely a finalized one.
        counts = {self._finalized.count, max(self._finalized.count, self.count - 1), self.count}
        return [(count, self.digest(count)) for count in sorted(counts) if count]

    def kept_count(self, prefixes: Sequence[Prefix]) -> int:
        """Return how many items at the start of a window's list, such as `messages`, need not be
        sent to the client again.

        Clients keep the last window that they fetched. They describe their copy in `prefixes`, as
        `(n, hash of the first n items)` pairs.
        """
        counts = [at for at, digest in prefixes if at <= self.count and self.digest(at) == digest]
        return max(counts, default=0)

    def read(self, position: int) -> list[bytes]:
        """Return the elements of this JSON array from index `position` on, in chunks. For `[1,2,3]`
        and position 1, the chunks join to `2,3`."""
        pieces = self._finalized.read(position)
        if rest := self._rest[max(0, position - self._finalized.count) :]:
            pieces.append(b",".join([b"", *rest] if pieces else rest))
        return pieces


class Document:
    """The JSON body of a response that returns a window. It can be sent in full, or as only the
    changes since the client's previous read."""

    def __init__(
        self, arrays: Sequence[Array], fields: Mapping[str, JsonField], metadata: bytes
    ) -> None:
        self._arrays = arrays
        # Sorted, because their order depends on earlier reads, and all nodes must return the same
        # bytes (W5).
        self._fields = sorted(fields.items())
        self._metadata = metadata
        digests = [each.digest(each.count) for each in arrays]
        digests += [each.digest for _, each in self._fields]
        self.etag = f'"{blake2b(b"".join([*digests, metadata]), digest_size=12).hexdigest()}"'

    def render(self, base: str | None) -> tuple[list[bytes], bool]:
        """Build the JSON response to a request for a window, leaving out what the client already
        has.

        `base` identifies the window that the client received last time, or is None to send
        everything. Returns the JSON in chunks, and whether anything was left out.
        """
        prefixes = _read_base(base) if base else []
        pieces: list[bytes] = [b"{"]
        keep: list[bytes] = []
        for array in self._arrays:
            count = array.kept_count(prefixes)
            pieces += [b'"%b":[' % array.name, *array.read(count), b"],"]
            if count:
                keep.append(b'"%b":%d' % (array.name, count))
        for name, (json, digest) in self._fields:
            if (0, digest) in prefixes:
                keep.append(b'"%b":true' % name.encode())
            else:
                pieces += [b'"%b":' % name.encode(), json, b","]
        if base is not None:
            pieces.append(b'"keep":{%b},"base":"%b",' % (b",".join(keep), self._base()))
        pieces.append(self._metadata[1:])
        return pieces, bool(keep)

    def continues(self, base: str | None) -> bool:
        """Return whether the client still has the start of this window from an earlier read, so
        that only the rest needs sending. `base` is the client's fingerprint of the messages that it
        has."""
        return bool(base and self._arrays[0].kept_count(_read_base(base)))

    def _base(self) -> bytes:
        prefixes = [prefix for array in self._arrays for prefix in array.prefixes()]
        prefixes += [(0, each.digest) for _, each in self._fields]
        packed = b"".join([_PREFIX.pack(*prefix) for prefix in prefixes])
        return urlsafe_b64encode(packed).rstrip(b"=") or b"none"


class _Encoded(NamedTuple):
    """A batch of a window's messages, converted to a provider's format and encoded as JSON.

    `elements` holds the messages, and `fields` any top-level request fields, such as `tools`.
    `omitted` describes the content that had to be left out.
    """

    fields: dict[str, JsonField]
    elements: Sequence[bytes]
    omitted: Sequence[bytes]


class _Checkpoint(NamedTuple):
    """The state of a `RenderedWindow` before it read the newest question. It can go on from there
    with any window that begins with the same `read_count` messages."""

    read_count: int
    read_digest: bytes
    rewrites: tuple[Rewrite, ...]
    writer: formats.Writer
    position: int
    fields: dict[str, JsonField]
    element_count: int
    omitted_count: int
    file_keys: frozenset[str]
    file_bytes: int


class RenderedWindow:
    """The cached JSON of a window in one format. It grows as messages are appended.

    Calls to `render` must not overlap. If one is cancelled, the next call continues its work.
    """

    def __init__(self, variant: Variant) -> None:
        self.variant = variant
        self.document: Document | None = None
        """The window as JSON, with placeholders instead of large attachments. None until `render`
        has succeeded."""
        self.file_bytes = 0
        """How many bytes of base64 the window's attached files will add when the response is
        sent."""
        self._origin: object = None
        self._is_outdated = False
        """Whether the window was changed other than by an append since the cache was written."""
        self._given_count = 0
        """The largest number of the window's messages that have been converted to JSON so far.

        Conversion runs in batches, and restarts if a message changes the JSON of an earlier one.
        After a restart, the first batch includes this many messages, so that the same message
        cannot cause another restart.
        """
        self._begin_again()

    def _begin_again(self) -> None:
        self._writer: formats.Writer | None = None
        self._position = 0
        """How many messages at the start of the window are already cached as JSON, and need not be
        converted again."""
        self._fields: dict[str, JsonField] = {}
        self._elements = Elements("messages")
        self._omitted = Elements("omitted")
        self._rest_bytes = 0
        self.file_keys: frozenset[str] = frozenset()
        """Secret tokens that identify the placeholders for attached files in the window's JSON.
        They keep a user from forging a placeholder in a message's text."""
        self._finalized_keys: frozenset[str] = frozenset()
        self._finalized_file_bytes = 0
        self._read_count = 0
        """How many final messages the writer has seen. They may have affected its output."""
        self._read_hash = sha256()
        """The hash of the writer's settings and those messages."""
        self._checkpoint: _Checkpoint | None = None

    @property
    def size_bytes(self) -> int:
        """The estimated memory use of this rendered window."""
        fields = sum(len(each.json) for each in self._fields.values())
        writers = self._writer, self._checkpoint and self._checkpoint.writer
        writers_bytes = sum(each.size_bytes for each in writers if each is not None)
        arrays = self._elements.size_bytes + self._omitted.size_bytes
        return arrays + fields + writers_bytes + self._rest_bytes

    @property
    def can_pack(self) -> bool:
        """Whether this cached window has accumulated enough uncompressed JSON to be worth
        compressing."""
        return self._elements.can_pack or self._omitted.can_pack

    @property
    def is_begun(self) -> bool:
        """Whether rendering of this window has already begun, so that the next read can reuse
        cached JSON instead of starting from scratch."""
        return self._writer is not None

    def pack(self) -> None:
        """Compress this cached window's JSON to save memory."""
        self._elements.pack()
        self._omitted.pack()

    def resume(self, epoch: object, metadata: WindowMetadata) -> int:
        """Return how many of a window's first messages are already cached as JSON. Call this before
        `render`.

        `epoch` acts as the cache key. Pass a different value after any change to the window other
        than an append, such as a compaction. The result is then 0, and `rewind` finds out how much
        of the cache is still good.
        """
        self.document = None
        # Cached output is valid only for the same writer arguments. `prefix_hash` covers the
        # instructions and tools.
        variant, rewrites = self.variant, metadata.rewrites or ()
        writer = variant, variant.model_names(metadata), rewrites, metadata.prefix_hash
        if (origin := (epoch, writer)) != self._origin:
            self._origin = origin
            self._is_outdated = True
        return 0 if self._is_outdated else self._position

    async def rewind(
        self, metadata: WindowMetadata, preamble: Preamble, items: Sequence[Item], sealed_count: int
    ) -> int:
        """Drop the outdated part of the cache. Call this between `resume` and `render`, with the
        items that `resume` has asked for. Returns how many of them are cached already."""
        if not self._is_outdated:
            return 0
        saved, rewrites = self._checkpoint, metadata.rewrites or ()
        writer = None
        if saved is not None and saved.read_count <= min(sealed_count, len(items) - 1):
            read, read_hash = items[: saved.read_count], sha256(self._settings(metadata, preamble))
            text = b"".join([item.body for item in read])
            await in_thread_if(len(text) > THREAD_ABOVE_BYTES, partial(read_hash.update, text))
            last_seq = max(item.to_seq for item in read)
            is_same = read_hash.digest() == saved.read_digest
            if is_same and agree_through(saved.rewrites, rewrites, last_seq):
                writer = saved.writer.with_rewrites(saved.rewrites, rewrites)
        self._is_outdated = False
        if saved is None or writer is None:
            self._given_count = 0
            self._begin_again()
            return 0
        self._restore(saved._replace(writer=writer, rewrites=rewrites))
        self._read_hash = read_hash
        return self._position

    def _settings(self, metadata: WindowMetadata, preamble: Preamble) -> bytes:
        """Return the writer's arguments that may differ between reads, except `rewrites`."""
        names = self.variant.model_names(metadata)
        return msgspec.msgpack.encode([names, preamble.instructions, preamble.tools])

    def _save(self, writer: formats.Writer, metadata: WindowMetadata) -> None:
        self._checkpoint = _Checkpoint(
            read_count=self._read_count,
            read_digest=self._read_hash.digest(),
            rewrites=metadata.rewrites or (),
            writer=writer,
            position=self._position,
            fields=dict(self._fields),
            element_count=self._elements.count,
            omitted_count=self._omitted.count,
            file_keys=self._finalized_keys,
            file_bytes=self._finalized_file_bytes,
        )

    def _restore(self, saved: _Checkpoint) -> None:
        self._checkpoint = saved
        self._read_count = self._given_count = saved.read_count
        self._writer = saved.writer
        self._position = saved.position
        self._fields = dict(saved.fields)
        self._elements.truncate(saved.element_count)
        self._omitted.truncate(saved.omitted_count)
        self._finalized_keys = saved.file_keys
        self._finalized_file_bytes = saved.file_bytes

    async def render(
        self,
        metadata: WindowMetadata,
        preamble: Preamble,
        items: Sequence[Item],
        sealed_count: int,
        may_run: MayRun | None = None,
    ) -> bool:
        """Render the window as JSON into `self.document`, and return whether that succeeded.

        Output from earlier reads is reused. Call `resume` and `rewind` first to learn how many
        messages are already rendered, and pass the rest as `items`. False means that the earlier
        output was outdated, so start over from `resume`.

        The first `sealed_count` messages of the window are final, so their output may be kept for
        the next read.
        """
        self.file_keys, bodies = self._finalized_keys, [item.body for item in items]
        if self.variant.format == formats.PARTS:
            await self._render_parts(metadata, preamble, [*map(_for_model, bodies)], sealed_count)
            return True
        first = self._position
        question_position = first + _last_question(items)
        end = min(len(bodies), self._given_count - first)
        while True:
            start = self._position - first
            end = _slice_end(bodies, start, end)
            self._given_count = max(self._given_count, first + end)
            if self._writer is None:
                self._writer = self.variant.begin(metadata, preamble)
                self._elements = Elements(self._writer.list_name)
                self._read_hash = sha256(self._settings(metadata, preamble))
            elif 0 < self._read_count <= question_position:
                self._save(self._writer, metadata)
            text = b"[%b]" % b",".join(bodies[start:end])
            if may_have_files(text):
                self.file_keys |= file_keys(bodies[start:end])
            arguments = self._writer, text, max(0, sealed_count - self._position)
            if len(text) > THREAD_ABOVE_BYTES or may_block(text):
                written = await in_thread(_write, *arguments)
            else:
                written = _write(*arguments)
            if written is None:
                # The new messages change output that was already finalized.
                self._begin_again()
                if first:
                    return False
            else:
                step, finalized, rest = written
                self._writer = step.writer
                self._finalize(finalized, step.finalized_messages)
                read = bodies[self._read_count - first : max(0, min(end, sealed_count - first))]
                self._read_hash.update(b"".join(read))
                self._read_count += len(read)
                if end == len(bodies):
                    break
            await next_slice()
        rest = self._for_clients(rest)
        omitted = [*rest.omitted, *map(_encode, never_joined(metadata))]
        arrays = Array(self._elements, rest.elements), Array(self._omitted, omitted)
        if step.waiting_calls and may_run is not None:
            step = msgspec.structs.replace(
                step, waiting_calls=[*filter(may_run, step.waiting_calls)]
            )
        self._finish(arrays, rest._replace(omitted=omitted), self.variant.encode(metadata, step))
        return True

    async def _render_parts(
        self,
        metadata: WindowMetadata,
        preamble: Preamble,
        bodies: Sequence[bytes],
        sealed_count: int,
    ) -> None:
        """Encode a window as JSON in Context Store's own message format.

        The JSON of the first `sealed_count` messages is cached for the next read. Later messages
        may still be streaming, so they are encoded each time.
        """
        if not self._position:
            self._writer = formats.begin(formats.PARTS)
            settings = preamble_settings(preamble).items()
            self._fields = {name: json_field(name, json) for name, json in settings}
        sealed, start = bodies[: max(0, sealed_count - self._position)], 0
        while start < len(sealed):
            if start:
                await next_slice()
            end = _slice_end(sealed, start, start)
            self.file_keys |= file_keys(sealed[start:end])
            self._finalize(_Encoded({}, sealed[start:end], ()), end - start)
            start = end
        self.file_keys |= file_keys(bodies[len(sealed) :])
        rest = self._for_clients(_Encoded({}, bodies[len(sealed) :], ()))
        self._finish([Array(self._elements, rest.elements)], rest, _encode(metadata))

    def _for_clients(self, encoded: _Encoded) -> _Encoded:
        if not self.file_keys:
            return encoded
        shown = partial(for_clients, keys=self.file_keys, references_to=self.variant.references_to)
        fields = {name: json_field(name, shown(each.json)) for name, each in encoded.fields.items()}
        return _Encoded(fields, [*map(shown, encoded.elements)], encoded.omitted)

    def _file_bytes(self, encoded: _Encoded) -> int:
        texts = [*encoded.elements, *(each.json for each in encoded.fields.values())]
        return sum([inline_bytes(text, self.file_keys) for text in texts])

    def _finalize(self, finalized: _Encoded, item_count: int) -> None:
        if self.file_keys:
            finalized = self._for_clients(finalized)
            if size := self._file_bytes(finalized):
                self._finalized_keys = self.file_keys
                self._finalized_file_bytes += size
        self._position += item_count
        self._fields.update(finalized.fields)
        self._elements.extend(finalized.elements)
        self._omitted.extend(finalized.omitted)

    def _finish(self, arrays: Sequence[Array], rest: _Encoded, metadata: bytes) -> None:
        fields = (each.json for each in rest.fields.values())
        texts = [metadata, *rest.elements, *rest.omitted, *fields]
        self._rest_bytes = sum(map(len, texts)) + 100 * (len(texts) + len(self.file_keys))
        self.file_bytes = self._finalized_file_bytes
        if self.file_keys:
            self.file_bytes += self._file_bytes(rest)
        self.document = Document(arrays, self._fields | rest.fields, metadata)


def never_joined(metadata: WindowMetadata) -> list[dict[str, Any]]:
    """List the recent messages that were left out of the window as unusable, for the response's
    `omitted` field.

    These are blank messages, and tool results that have no matching tool call.
    """
    seqs: list[int] = []
    rewritten_seq = metadata.stable_through_seq if metadata.rewritten_version else 0
    for segment in reversed(metadata.segments):
        if segment.type == "gap":
            first = max(segment.from_seq, rewritten_seq + 1)
            seqs += range(segment.to_seq, first - 1, -1)[: UNSENT_MAX - len(seqs)]
    why = "a blank message, or a result without its call"
    return [{"seq": seq, "part": None, "code": "blank", "why": why} for seq in reversed(seqs)]


def may_block(messages: bytes) -> bool:
    """Return whether this JSON contains a PDF in base64. Parsing even a small PDF can block the
    event loop."""
    return _PDF_START in messages


def _last_question(items: Sequence[Item]) -> int:
    """Return the index of the user's newest message, or -1."""
    return next((at for at in reversed(range(len(items))) if items[at].is_question()), -1)


def _slice_end(bodies: Sequence[bytes], start: int, end: int) -> int:
    """Extend the batch of messages `bodies[start:end]`, and return its new end index. Long windows
    are converted to a provider's format one batch at a time."""
    # The leftovers could not be cached, and are rendered again. Adding at least as many new bytes
    # keeps the total work linear.
    wanted = max(SLICE_BYTES, sum(map(len, bodies[start:end])))
    while wanted > 0 and end < len(bodies):
        wanted -= len(bodies[end])
        end += 1
    return end


def _write(
    writer: formats.Writer, messages: bytes, finalize_max: int
) -> tuple[formats.Step, _Encoded, _Encoded] | None:
    step = writer.write(_decode(messages), finalize_max)
    return None if step is None else (step, _encoded(step.finalized), _encoded(step.rest))


def _for_model(body: bytes) -> bytes:
    """Return a stored message without the files of its cut results."""
    if WHOLE_RESULTS.encode() not in body:
        return body
    return _encode(without_whole_results(msgspec.json.decode(body)))


def _encoded(written: formats.Written) -> _Encoded:
    fields = {name: json_field(name, _encode(value)) for name, value in written.fields.items()}
    return _Encoded(fields, [*map(_encode, written.elements)], [*map(_encode, written.omitted)])


def _chained(digest: bytes, element: bytes) -> bytes:
    """Extend the running hash `digest` with one more JSON value, and return the new hash."""
    state = blake2b(digest, digest_size=DIGEST_BYTES)
    state.update(element)
    return state.digest()


def _empty_digest(name: str) -> bytes:
    """Return the seed for hashing one field of a window response, such as `tools`. Each field
    `name` has its own seed, so that two fields with equal content get different hashes."""
    return blake2b(name.encode(), digest_size=DIGEST_BYTES).digest()


def _read_base(base: str) -> list[Prefix]:
    """Decode the `base` query parameter, which describes the window that a client has cached.

    Each pair in the result is the length and hash of a list that the client already has, such as
    its messages. A malformed value gives [], so the client gets the whole window.
    """
    try:
        return list(_PREFIX.iter_unpack(urlsafe_b64decode(base + "==")))
    except ValueError, StructError:
        return []
