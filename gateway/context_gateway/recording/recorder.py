"""Saves copies of chats in the store, for apps that send their whole history with each request.

A message's id is a hash of the message and all messages before it. So each message is stored only
once, and an edit starts a new branch. A request with no earlier model answer is not saved, because
it is often a one-off, such as a request for a chat title.

Saving runs in the background after the response, and never makes the response fail. Anything missed
is saved with the next request. If an answer is not saved, its token usage is reported separately,
so that the store counts each model call exactly once.
"""

import asyncio
import logging
from collections import Counter
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import asynccontextmanager, suppress
from typing import NamedTuple
from weakref import WeakValueDictionary

import msgspec

from context_gateway.base.admission import (
    REQUEST_BYTES,
    in_thread_if_large,
    is_memory_wanted,
    keep_memory_for,
    used_bytes,
    wait_for_turn,
)
from context_gateway.base.metrics import Metrics
from context_gateway.protocol.errors import ApiError, Json
from context_gateway.protocol.fingerprints import History
from context_gateway.protocol.ids import random_text
from context_gateway.protocol.usage import CallUsage
from context_gateway.recording.chain import Chain
from context_gateway.recording.recognition import (
    ATTEMPTS_MAX,
    CALL,
    Match,
    Taken,
    best_of,
    continued_chat,
    find_matches,
    remember_turns,
)
from context_gateway.recording.tenants import Tenant
from context_gateway.recording.users import is_named, user_of
from context_gateway.recording.writes import configure, in_batches
from contextstore import Conflict, ContextStoreError, NotFound

logger = logging.getLogger(__name__)

MODEL_CHARS_MAX = 200
"""The longest model name that the store accepts."""

CLOSE_S = 5.0
"""How many seconds the gateway waits at shutdown for chats that are still being saved to the store.
It then waits as long again for pending reports of token usage."""

WRITERS_MAX = 4
"""The maximum number of chats per API key that are saved to the store at the same time. An
unlimited burst would overload the store."""

REPORTS_MAX = 1_000
"""The maximum number of token usage reports that may be on their way to the store. Further reports
are dropped with a warning."""


class RecordedSettings(NamedTuple):
    """The window settings of a saved chat, as fields of requests to the store."""

    own: Json
    """For the PUT request that creates the chat."""
    of_append: Json
    """For each append. These change the window, but not the policy that the chat follows."""


class Chat(NamedTuple):
    """A chat to save in the store: the messages of a request, and the model's new answer."""

    messages: Sequence[Json]
    answer: Sequence[Json]
    format: str
    usage: CallUsage
    names: Json
    """The metadata that identifies the chat, such as the `user` and `session` that the request
    names."""
    settings: RecordedSettings
    marks: Json
    """The metadata that says how the answer has ended."""


class Recorder:
    """Runs the background tasks that save chats and report token usage to the store.

    The chats that wait to be saved may hold at most `bytes_max` of memory per API key, although a
    single chat may be larger. So an unreachable store cannot use up the gateway's memory.
    """

    def __init__(self, metrics: Metrics, bytes_max: int) -> None:
        self._metrics, self._bytes_max = metrics, bytes_max
        self._tasks: set[asyncio.Task[None]] = set()
        self._reports: set[asyncio.Task[None]] = set()
        self._held = Counter[str]()
        """The bytes of memory held by chats that are still being saved, by API key id."""
        self._writers = WeakValueDictionary[str, asyncio.Semaphore]()
        """The semaphores that limit concurrent writes to the store, by API key id."""
        self._running: dict[str, asyncio.Event] = {}
        """An event for each chat that is being saved, which is set when the save ends. The next
        save of the same chat waits for it. The keys are hashes of the chat's latest messages."""

    def record(self, tenant: Tenant, chat: Chat) -> None:
        """Start saving the current request's chat to the store in the background."""
        key_id, size_bytes = tenant.key.id, REQUEST_BYTES + used_bytes()
        if self._held[key_id] and self._held[key_id] + size_bytes > self._bytes_max:
            self.report(tenant, chat.usage)
            return self._fail("too many recordings are waiting for the store")

        def forget(task: asyncio.Task[None]) -> None:
            self._tasks.remove(task)
            self._held -= Counter({key_id: size_bytes})

        self._held[key_id] += size_bytes
        self._tasks.add(task := asyncio.create_task(self._record(tenant, chat), name="recording"))
        task.add_done_callback(forget)
        keep_memory_for(task)

    def report(self, tenant: Tenant, usage: CallUsage) -> None:
        """Send a model call's token usage to the store in the background. Use this if the usage is
        not saved together with the model's answer."""
        if len(self._reports) >= REPORTS_MAX:
            logger.warning(
                "Usage was not reported: too many reports are waiting for the store.",
                extra={"event": "usage_not_reported"},
            )
        else:
            self._reports.add(task := asyncio.create_task(_report(tenant, usage), name="usage"))
            task.add_done_callback(self._reports.remove)

    async def close(self) -> None:
        # Recordings go first, because a recording may start a usage report.
        for tasks in self._tasks, self._reports:
            _, late = await asyncio.wait(tasks, timeout=CLOSE_S) if tasks else ((), set())
            for task in late:
                task.cancel()

    async def _record(self, tenant: Tenant, chat: Chat) -> None:
        hasher = tenant.hasher.scoped(chat.names)
        asked = await in_thread_if_large(lambda: History(hasher, chat.messages))
        answered = await in_thread_if_large(lambda: asked.extended(chat.answer))
        if len(answered.answer_ends) < 2:
            self.report(tenant, chat.usage)
            return self._metrics.recordings.labels("skipped").inc()
        # Wait for any running recording of this chat's previous turn, or of a retry with the same
        # answer. If the app rewrites its answers, only the start of the history finds that turn.
        turns, pairs = answered.turn_fields(2), answered.answer_pairs()
        *starts, whole = await in_thread_if_large(asked.fingerprints)
        names = (*turns, *pairs, *starts)
        earlier = [self._running[name] for name in names if name in self._running]
        own, ended = (turns[-1], pairs[-1], whole), asyncio.Event()
        self._running |= dict.fromkeys(own, ended)
        is_counted = False
        try:
            async with self._writing(tenant.key.id, earlier):
                chain, answered, is_whole, is_counted = await _save(tenant, chat, asked, answered)
                await remember_turns(chain, answered, is_whole=is_whole)
            self._metrics.recordings.labels("ok").inc()
        except (ApiError, ContextStoreError) as error:
            self._fail(error.message)
        finally:
            ended.set()
            for name in own:
                if self._running.get(name) is ended:
                    del self._running[name]
        if not is_counted:
            self.report(tenant, chat.usage)

    @asynccontextmanager
    async def _writing(self, key_id: str, earlier: list[asyncio.Event]) -> AsyncIterator[None]:
        """Wait for the chat's `earlier` recordings, and for a turn to write to the store.

        Raises `ApiError` if the queue holds up the key's requests, which matter more than a copy.
        """
        for each in earlier:
            await each.wait()
        writers = self._writers.setdefault(key_id, asyncio.Semaphore(WRITERS_MAX))
        is_queued = bool(earlier) or writers.locked()
        async with writers:
            if is_queued and is_memory_wanted():
                raise ApiError(503, "overloaded", "the store is slow, and requests need the memory")
            yield

    def _fail(self, reason: str) -> None:
        self._metrics.recordings.labels("failed").inc()
        logger.warning("A chat was not recorded: %s", reason, extra={"event": "recording_failed"})


async def _report(tenant: Tenant, usage: CallUsage) -> None:
    await wait_for_turn()
    model = usage.model[:MODEL_CHARS_MAX]
    body = {"usage": usage.counts, "model": model, "left_out_tokens": usage.left_out_tokens}
    try:
        await tenant.store.request("POST", "/v1/usage", body, key=random_text(20))
    except ContextStoreError as error:
        logger.warning(
            "Usage was not reported: %s", error.message, extra={"event": "usage_not_reported"}
        )


async def _save(
    tenant: Tenant, chat: Chat, asked: History, answered: History
) -> tuple[Chain, History, bool, bool]:
    """Find the stored chat and add to it. Returns the values of `_store`, and after the chat the
    part of `answered` that it was compared with."""
    for _ in range(ATTEMPTS_MAX):
        match, start = await _find(tenant, asked, chat.names)
        compared = answered.since(start) if start else answered
        with suppress(Taken):
            chain, is_whole, is_counted = await _store(tenant, chat, match, compared)
            return chain, compared, is_whole, is_counted
    raise ApiError(503, "overloaded", "too many callers without a name have equal chats")


async def _find(tenant: Tenant, asked: History, names: Json) -> tuple[Match | None, int]:
    """Find the stored chat that the request's messages, `asked`, continue.

    Returns the match or None, and the index of the first request message that was compared. That
    index is usually 0. It is higher if the app has cut out the middle of the chat, so that only the
    messages after the gap match.
    """
    # Most apps send the whole chat, and its first two turns give the id of its copy.
    opening, user = asked.opening(), user_of(names)
    if opening and (match := await continued_chat(Chain(tenant, f"chat_{opening}"), asked, user)):
        return match, 0
    misses: list[Json] = []
    match = best_of(await find_matches(tenant, "chat_", asked, names, misses), names)
    if len(asked.answer_ends) > 1 and not (match and match.is_convincing):
        for start in asked.answer_ends[0], len(asked.prompt) + 1:
            found = await find_matches(tenant, "chat_", asked.since(start), names, misses)
            rest = best_of(found, names)
            if rest and rest.is_convincing:
                first_id = asked.fingerprints()[start - 1]
                if first_id and await rest.chain.message(first_id, media="reference"):
                    return rest, start
    # With only one earlier answer, a stored chat that has already continued may be another chat
    # with the same first two questions. The second answers keep such chats apart.
    return (match if match and (match.is_at_end or len(asked.answer_ends) > 1) else None), 0


async def _store(
    tenant: Tenant, chat: Chat, match: Match | None, answered: History
) -> tuple[Chain, bool, bool]:
    """Save the messages of `answered` that the store lacks. Creates a new chat if `match` is None.

    Returns three values: the stored chat, whether `answered` starts at the beginning of that chat,
    and whether the token usage was saved with the new answer. Raises `Taken`.
    """
    if match:
        chain, origin, start = match.chain, match.alignment.origin, match.alignment.messages
        parent_seq, before = match.seq_at(start - 1), match.alignment.fingerprints[start - 1]
    else:
        chain = await _first_context(tenant, chat, answered)
        origin, start, parent_seq, before = "", 0, 0, ""
    messages = await in_thread_if_large(lambda: [*_with_ids(answered, before, start)])
    # Do not attach estimated usage, because the store would calibrate its token counts with it.
    if has_usage := bool(chat.answer) and not chat.usage.is_estimate:
        messages[-1]["usage"] = {**chat.usage.counts, "model": chat.usage.model}
    if chat.answer:
        # Without a unique id, the store would mistake an equal answer from another call for a
        # repeat.
        messages[-1]["metadata"] = {CALL: random_text(), **chat.marks}
    # Several callers without a name may have found this chat, and only the first may have it.
    if_seq = None if is_named(chat.names) else match.last_seq if match else 0
    is_new = False
    for batch in in_batches(messages):
        parent_seq, is_new = await _append(chain, batch, chat, parent_seq, if_seq)
        if_seq = None
    return chain, not origin, has_usage and is_new


async def _first_context(tenant: Tenant, chat: Chat, answered: History) -> Chain:
    """Create the stored chat for a history that is saved for the first time. If another gateway has
    just created it for the same user or session, that chat is returned."""
    # Derive the id from the first two turns, so that all gateways choose the same id. If a deleted
    # chat or that of another caller has that id, use a random id.
    chain = Chain(tenant, f"chat_{answered.opening()}")
    with suppress(NotFound):
        info = await chain.get()
        if info["status"] == "active" and (is_named(chat.names) or not info["last_seq"]):
            return chain
        chain = Chain(tenant, f"chat_{random_text(24)}")
    await configure(chain, {**chat.settings.own, "default_metadata": chat.names})
    return chain


def _with_ids(history: History, before: str, start: int) -> Iterator[Json]:
    """Yield the messages from index `start` on, each with an `id` that hashes the chat up to that
    message. `before` is the hash of the chat before index `start`."""
    for at, fingerprint in enumerate(history.fingerprints(before, start), start):
        message = history.messages[at]
        if not history.is_compared(at):
            own = history.hasher.short(msgspec.json.encode([at - start, message]))
            fingerprint = f"{fingerprint}-{own}".removeprefix("-")
        yield {**message, "id": fingerprint}


async def _append(
    chain: Chain, batch: list[Json], chat: Chat, parent_seq: int, if_seq: int | None
) -> tuple[int, bool]:
    """Append the messages of `batch` that are not stored yet. Returns the sequence number of the
    batch's last message, and whether this call stored it.

    Raises `Taken` if `if_seq` is given, and is not the chat's last sequence number.
    """
    condition = {} if if_seq is None else {"if_seq": if_seq}
    path, query = f"{chain.path}/messages", {"format": chat.format, "recall": "false"}
    while batch:
        # The client's JSON encoder is so slow that a very large message would stall all requests.
        body = msgspec.json.encode(
            {"messages": batch, "parent": parent_seq, **condition, **chat.settings.of_append}
        )
        try:
            appended = await chain.tenant.store.request(
                "POST", path, body, query=query, key=random_text(20)
            )
            return appended["seq"], True
        except Conflict as conflict:
            is_new = if_seq is not None and max(conflict.details.get("seqs") or [0]) > if_seq
            if is_new or conflict.code == "version_conflict":
                raise Taken from None
            if conflict.code != "idempotency_conflict" or not conflict.details.get("ids"):
                raise
            # If a fingerprint is already stored, so are all the messages before it.
            last_id, parent_seq = conflict.details["ids"][-1], conflict.details["seqs"][-1]
            batch = batch[[each["id"] for each in batch].index(last_id) + 1 :]
    return parent_seq, False
