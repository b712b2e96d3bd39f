"""Builds the window for a caller's history, continuing from the longest prefix in the cache.

The cache has three kinds of entries. A counted message is keyed by its content, regardless of its
position. A window is keyed by a hash of all messages so far, so editing a message invalidates only
the windows from that message on. A stored checkpoint has the same kind of key, but lacks the text
of its messages, so it stays in the cache long after its window was evicted.
"""

from collections.abc import Generator, Iterator, Sequence
from dataclasses import replace
from hashlib import blake2b
from itertools import accumulate
from types import MappingProxyType
from typing import Any, NamedTuple, cast

from context_windows import formats
from context_windows.api.cache import Cache
from context_windows.api.format_detection import FormatsSeen, chosen_format, with_formats_of
from context_windows.api.request_types import Format
from context_windows.api.request_writer import Finalized, preamble_fields, write_request
from context_windows.api.results import FittedWindow, Omission, Removal
from context_windows.api.sdk_objects import GivenMessage, given_messages
from context_windows.api.settings import Settings
from context_windows.compaction.explanations import Explanation
from context_windows.compaction.history_replay import Checkpoint, Replay, StoredCheckpoint
from context_windows.compaction.plan import needs_compaction, over_budget_reason
from context_windows.errors import InvalidInputError
from context_windows.formats.senders import may_name_sender
from context_windows.formats.turns import RECEIVED_TEXT
from context_windows.messages.parts import TEXT
from context_windows.preparation.costs import prepare_all
from context_windows.preparation.histories import NO_TIME, History
from context_windows.preparation.new_messages import read_message
from context_windows.preparation.prepared_messages import PreparedMessage
from context_windows.tokens.rates import inserted_answer_tokens
from context_windows.window.items import MessageItem
from context_windows.window.speakers import labels_tokens
from context_windows.window.window import Window, text_bytes

MESSAGE_BYTES, PART_BYTES = 300, 300
"""The estimated memory overhead of a cached message beyond its JSON, and of each of its parts."""

REASONS = {
    "evicted": "it left the window to make room",
    "skipped": "the policy leaves out all its parts",
    "replaced": "a newer result of the same call took its place",
    "shortened": "the middle of a long part is left out",
    "cleared": "a tool's result, long arguments or media are replaced by a note",
    "partial": "some of its parts are left out",
    "blank": "a blank message, or a result without its call",
    "hidden": "it is hidden from the model",
}
"""The explanation in `Omission.why` for each thing that compaction can do to a message."""

OVER_BUDGET = {
    "pinned_prefix": "the system messages and the pinned ones are",
    "waiting_calls": "the tool calls that wait for their results are",
    "newest_unit": "the newest message is",
    "question": "the last question is",
}
"""The phrase that names what is too large in the over-budget warning, for each result of
`over_budget_reason`."""


class _Cached(NamedTuple):
    """The cached state for a history, from which a call with a longer history can continue."""

    window: Checkpoint = Checkpoint()
    request: Finalized | None = None
    formats: FormatsSeen = MappingProxyType({})


class _Stored(NamedTuple):
    """The part of `_Cached` that cannot be read again from the messages of the window."""

    checkpoint: StoredCheckpoint
    formats: FormatsSeen


def counted_tokens(messages: Sequence[Any], settings: Settings, cache: Cache) -> int:
    """The implementation of `count`, given validated settings. Raises `InvalidInputError` for an
    invalid message."""
    given = Messages(given_messages(messages), settings, cache)
    prepared = [*map(given.prepared, range(len(given)))]
    tokens, previous = settings.reserved_tokens, None
    if any(may_name_sender(each.fields) for each in prepared):
        tokens += labels_tokens(History(prepared.__getitem__, range(1, len(given) + 1)))
    for message in (each for each in prepared if not each.hidden):
        if not (previous and _is_inserted_answer(message, previous, settings)):
            tokens += message.tokens
        previous = message
    return tokens


def _is_inserted_answer(
    message: PreparedMessage, previous: PreparedMessage, settings: Settings
) -> bool:
    """Whether this is the filler that `fit` puts after tool results for a chat template. The count
    of each result already includes it."""
    return (
        any(part.ended for part in previous.parts)
        and inserted_answer_tokens(settings.model) > 0
        and (message.role, len(message.parts)) == ("assistant", 1)
        and message.parts[0].kind == TEXT
        and b'"text":"%b"' % RECEIVED_TEXT.encode() in message.fields
    )


def fitted_window(
    messages: Sequence[Any], settings: Settings, cache: Cache
) -> Generator[None, None, FittedWindow[Any]]:
    """The implementation of `fit`, given validated settings. Yields after each message that it
    reads. Raises `InvalidInputError` for an invalid message."""
    elements = given_messages(messages)
    given = Messages(elements, settings, cache)
    texts = [each.json for each in elements]
    keys = list(accumulate(texts, _chained_hash, initial=settings.window_key()))
    history = History(given.prepared, range(1, len(keys)))
    start, known, seen = yield from _longest_cached(history, keys, cache)
    replay = Replay(settings.plan, start)
    for position in range(start.appended, len(history)):
        # The checkpoint is taken before the last message, which many apps change in their next
        # call. It would save nothing for a window that still has the whole history.
        if position == len(history) - 1 and replay.window.rewrites:
            stored = replay.stored_checkpoint()
            cache.checkpoints.put(keys[position], _Stored(stored, seen), stored.size_bytes)
        replay.append_next(history)
        seen = with_formats_of(seen, [elements[position]])
        yield
    end, window, plan = replay.checkpoint(), replay.window, settings.plan
    if settings.detects_format:
        detected = settings.in_format(chosen_format(seen, settings.format))
        if detected.plan != plan:  # Deferred tools take more room in some formats.
            return (yield from fitted_window(messages, detected, cache))
        settings = detected
    request, finalized = write_request(end, settings, known)
    size_bytes = text_bytes(end.items) + sum([_objects_bytes(item.parts) for item in end.items])
    cache.windows.put(keys[-1], _Cached(end, finalized, seen), size_bytes + finalized.size_bytes)

    if settings.format == formats.PARTS:
        _complete_parts_body(request.body, settings)
    warnings = [*settings.warnings, *_budget_warnings(window, settings, elements)]
    # Avoid duplicates: `given.removed` already reports the truncated messages, in every format.
    written = [each for each in request.omitted if each["code"] != "truncated"]
    warnings += [
        f"tools[{each['part']}] has changed: {each['why']}."
        for each in written
        if each["code"] in ("renamed", "tool_dropped") and each.get("setting") == "tools"
    ]
    changes = [*given.removed(end), *map(given.with_index, written)]
    return FittedWindow(
        request,
        format=cast(Format, settings.format),
        last_seq=len(history),
        used_tokens=window.tokens + settings.reserved_tokens,
        left_out_tokens=0 if end.is_whole else max(0, end.tokens - window.tokens),
        token_budget=settings.budget,
        needs_compaction=needs_compaction(window, plan),
        omitted=sorted(changes, key=lambda each: each["seq"] or 0),
        warnings=warnings,
    )


def _longest_cached(
    history: History, keys: Sequence[bytes], cache: Cache
) -> Generator[None, None, _Cached]:
    """Return the state for the longest prefix of the history that the cache knows. `keys[n]` is
    the key of the first n messages. Yields after each message that it reads."""
    cached: _Cached = cache.windows.supersede(reversed(keys)) or _Cached()
    # A repeated call stores no new checkpoint, so it must not supersede the old one.
    is_repeated = cached.window.appended == len(history)
    stored: _Stored | None = None if is_repeated else cache.checkpoints.supersede(keys[-2::-1])
    if stored and stored.checkpoint.without_items.appended > cached.window.appended:
        cache.count_lookup("partial")
        return _Cached((yield from stored.checkpoint.restore(history)), None, stored.formats)
    cache.count_lookup("hit" if cached.window.appended else "miss")
    return cached


def _complete_parts_body(body: dict[str, Any], settings: Settings) -> None:
    """Add the instructions and the tools to a request in the format `parts`, and remove the
    placeholder timestamps of messages that had none."""
    body.update(preamble_fields(settings))
    for message in body["messages"]:
        if message.get("inserted_at") == NO_TIME:
            del message["inserted_at"]


def _budget_warnings(
    window: Window, settings: Settings, messages: Sequence[GivenMessage]
) -> list[str]:
    """The warnings that the window exceeds its budget, or that the last question was truncated."""
    warnings = []
    if reason := over_budget_reason(window, settings.plan):
        used_tokens = window.tokens + settings.reserved_tokens
        warnings.append(
            f"The window has {used_tokens:,} tokens, which is above its budget of"
            f" {settings.budget:,}: {OVER_BUDGET[reason]} too large. Raise the budget."
        )
    last = next((item for item in reversed(window.items) if item.is_question()), None)
    if type(last) is MessageItem and last.cuts:
        warnings.append(
            f"The question in messages[{messages[last.seq - 1].position}] does not fit the budget"
            f" of {settings.budget:,} tokens, so its middle is left out. Shorten it, or raise the"
            " budget."
        )
    return warnings


class Messages:
    """The messages passed to one call. Each is parsed and counted only when it is first needed."""

    def __init__(self, given: Sequence[GivenMessage], settings: Settings, cache: Cache) -> None:
        self._given, self._settings, self._counts = given, settings, cache.counts
        self._added_bytes = 0
        self._counting_key = settings.counting_key()
        # Identifiers are counted only when their message is removed (see `Plan.count_text`).
        self._strategy = replace(settings.plan.strategy, identifiers=False, is_auto=False)

    def __len__(self) -> int:
        return len(self._given)

    def prepared(self, position: int) -> PreparedMessage:
        """Return the message at `position`, parsed and counted, from the cache if possible. Raises
        `InvalidInputError`."""
        key = _chained_hash(self._counting_key, self._given[position].json)
        prepared: PreparedMessage | None = self._counts.get(key)
        if prepared is None:
            prepared = self._prepare(self._given[position])
            size_bytes = len(prepared.fields) + _objects_bytes(prepared.parts)
            self._added_bytes += self._counts.put(key, prepared, size_bytes, self._added_bytes)
        return prepared

    def removed(self, window: Checkpoint) -> Iterator[Omission]:
        """Yield an `Omission` for each message that is missing from the window or was shortened in
        it."""
        if window.is_whole:
            return
        explanation = Explanation(window.items, window.appended)
        explanation.read(0, window.removed)
        for first, last, (state, *_) in explanation.end():
            removal = cast(Removal, state)
            for seq in range(first, last + 1) if state in REASONS else ():
                code = "hidden" if state == "blank" and self._is_hidden(seq - 1) else removal
                index = self._given[seq - 1].position
                yield {"index": index, "seq": seq, "part": None, "code": code, "why": REASONS[code]}

    def with_index(self, entry: Any) -> Omission:
        """Convert an entry of the request writer's `omitted` to an `Omission`, by adding the
        message's index in the caller's list."""
        index = self._given[entry["seq"] - 1].position if entry["seq"] else None
        omission: Omission = {"index": index} | entry
        return omission

    def _is_hidden(self, position: int) -> bool:
        # The search avoids counting old blank messages again in every call.
        return b'"hidden"' in self._given[position].json and self.prepared(position).hidden

    def _prepare(self, given: GivenMessage) -> PreparedMessage:
        field, settings = f"messages[{given.position}]", self._settings
        try:
            message = read_message(given.json, field)
            options = settings.model, self._strategy, settings.deferred
            return prepare_all([message], settings.tokenizer, False, *options)[0]
        except RecursionError:
            raise InvalidInputError(
                f"{field} is nested too deeply; flatten it.", field=field
            ) from None
        except InvalidInputError as error:
            if error.message.startswith(field):
                raise
            raise InvalidInputError(f"{field}: {error.message}", **error.details) from None


def _chained_hash(key: bytes, data: bytes) -> bytes:
    return blake2b(key + data, digest_size=16).digest()


def _objects_bytes(parts: Sequence[object]) -> int:
    return MESSAGE_BYTES + PART_BYTES * len(parts)
