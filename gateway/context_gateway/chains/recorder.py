"""Records the chats of apps that send their history with each request, each as one context.

The id of a recorded message is its fingerprint (`protocol.recognition`), so it is stored only once,
and an edit or another try begins a branch after the last equal message. A request without an
earlier answer, such as one for a title, is not recorded.

Recording follows the answer, and never fails it. What was missed comes with the next request.
The usage of an answer that is not stored is reported by itself, so the store counts each call once.
"""

import asyncio
import logging
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import NamedTuple
from weakref import WeakValueDictionary

import msgspec

from context_gateway.admission import in_thread_if_large, keep_memory_for, used_bytes
from context_gateway.chains.chain import Chain
from context_gateway.chains.recognition import Match, find_match, remember_turns
from context_gateway.chains.tenants import Tenant
from context_gateway.chains.users import user_of
from context_gateway.chains.writes import configure, in_batches
from context_gateway.metrics import Metrics
from context_gateway.protocol.bills import Bill
from context_gateway.protocol.errors import ApiError, Json
from context_gateway.protocol.ids import random_text
from context_gateway.protocol.recognition import History
from contextstore import Conflict, ContextStoreError, NotFound

logger = logging.getLogger(__name__)

MODEL_CHARS_MAX = 200
"""The longest name of a model that the store takes."""

CALL = "gateway:call"
"""In the metadata of a recorded answer: a random text for the call that gave it."""

CLOSE_S = 5.0
"""How long the last recordings may take when the gateway stops."""

WRITERS_MAX = 4
"""Number of one key's recordings that call the store at once. A burst would overload a node."""

REPORTS_MAX = 1_000
"""Number of reports of usage that may wait for the store."""


class Chat(NamedTuple):
    """A request's history and its new answer."""

    messages: Sequence[Json]
    answer: Sequence[Json]
    format: str
    bill: Bill
    names: Json
    """The `user` and the `session`, as far as the request names them."""
    settings: Json
    """Members of the PUT that creates its context."""


class Recorder:
    """Owns the recordings in progress. Those of one API key hold at most `bytes_max`, unless there
    is only one. The rest of the key's memory stays free for requests while the store is away."""

    def __init__(self, metrics: Metrics, bytes_max: int) -> None:
        self._metrics, self._bytes_max = metrics, bytes_max
        self._tasks: set[asyncio.Task[None]] = set()
        self._reports: set[asyncio.Task[None]] = set()
        self._held = Counter[str]()
        """The bytes of the recordings, by the id of their key."""
        self._writers = WeakValueDictionary[str, asyncio.Semaphore]()
        """By the id of a key."""
        self._running: dict[str, asyncio.Event] = {}
        """By the newest turn and answers of a recording in progress, the event of its end."""

    def record(self, tenant: Tenant, chat: Chat) -> None:
        """Begin to record the chat of the running request."""
        key_id, size_bytes = tenant.key.id, used_bytes()
        if self._held[key_id] and self._held[key_id] + size_bytes > self._bytes_max:
            self.report(tenant, chat.bill)
            return self._fail("too many recordings are waiting for the store")

        def forget(task: asyncio.Task[None]) -> None:
            self._tasks.remove(task)
            self._held -= Counter({key_id: size_bytes})

        self._held[key_id] += size_bytes
        self._tasks.add(task := asyncio.create_task(self._record(tenant, chat), name="recording"))
        task.add_done_callback(forget)
        keep_memory_for(task)

    def report(self, tenant: Tenant, bill: Bill) -> None:
        """Begin to report the usage of an answer that is not stored."""
        if len(self._reports) >= REPORTS_MAX:
            logger.warning("Usage was not reported: too many reports are waiting for the store.")
        else:
            self._reports.add(task := asyncio.create_task(_report(tenant, bill), name="usage"))
            task.add_done_callback(self._reports.remove)

    async def close(self) -> None:
        for tasks in self._tasks, self._reports:  # A recording may end with a report.
            _, late = await asyncio.wait(tasks, timeout=CLOSE_S) if tasks else ((), set())
            for task in late:
                task.cancel()

    async def _record(self, tenant: Tenant, chat: Chat) -> None:
        hasher = tenant.hasher.scoped(chat.names)
        asked = await in_thread_if_large(lambda: History(hasher, chat.messages))
        answered = await in_thread_if_large(lambda: asked.extended(chat.answer))
        if len(answered.answer_ends) < 2:
            self.report(tenant, chat.bill)
            return self._metrics.recordings.labels("skipped").inc()
        # The previous turn of this chat, or another try with the same answer, may still be running.
        turns, pairs = answered.turn_fields(2), answered.answer_pairs()
        earlier = [self._running[name] for name in (*turns, *pairs) if name in self._running]
        own, ended = (turns[-1], pairs[-1]), asyncio.Event()
        self._running |= dict.fromkeys(own, ended)
        is_billed = False
        try:
            for each in earlier:
                await each.wait()
            async with self._writers.setdefault(tenant.key.id, asyncio.Semaphore(WRITERS_MAX)):
                match, start = await _find(tenant, asked, user_of(chat.names))
                answered = answered.since(start) if start else answered
                chain, is_whole, is_billed = await _store(tenant, chat, match, answered)
                await remember_turns(chain, answered, is_whole=is_whole)
            self._metrics.recordings.labels("ok").inc()
        except (ApiError, ContextStoreError) as error:
            self._fail(error.message)
        finally:
            ended.set()
            for name in own:
                if self._running.get(name) is ended:
                    del self._running[name]
        if not is_billed:
            self.report(tenant, chat.bill)

    def _fail(self, reason: str) -> None:
        self._metrics.recordings.labels("failed").inc()
        logger.warning("A chat was not recorded: %s", reason)


async def _report(tenant: Tenant, bill: Bill) -> None:
    model = bill.model[:MODEL_CHARS_MAX]
    body = {"usage": bill.usage, "model": model, "left_out_tokens": bill.left_out_tokens}
    try:
        await tenant.store.request("POST", "/v1/usage", body, key=random_text(20))
    except ContextStoreError as error:
        logger.warning("Usage was not reported: %s", error.message)


async def _find(tenant: Tenant, asked: History, user: str | None) -> tuple[Match | None, int]:
    """The stored chat that a history continues, and the position from which it was compared. Some
    apps send their first question or turn, and after a gap their last turns."""
    match = await find_match(tenant, "chat_", asked, user)
    if len(asked.answer_ends) > 1 and not (match and match.is_convincing):
        for start in asked.answer_ends[0], len(asked.prompt) + 1:
            rest = await find_match(tenant, "chat_", asked.since(start), user)
            if rest and rest.is_convincing:
                first_id = asked.fingerprints()[start - 1]
                if first_id and await rest.chain.message(first_id, media="reference"):
                    return rest, start
    # If another chat began with the same two questions, the second answers keep them apart.
    return (match if match and (match.is_at_end or len(asked.answer_ends) > 1) else None), 0


async def _store(
    tenant: Tenant, chat: Chat, match: Match | None, answered: History
) -> tuple[Chain, bool, bool]:
    """Append what the chat's context lacks. Returns that context, whether the history begins where
    it does, and whether it has got the bill with the new answer."""
    if match:
        chain, origin, start = match.chain, match.alignment.origin, match.alignment.messages
        parent_seq, before = match.seq_at(start - 1), match.alignment.fingerprints[start - 1]
    else:
        chain = await _first_context(tenant, chat, answered)
        origin, start, parent_seq, before = "", 0, 0, ""
    messages = await in_thread_if_large(lambda: [*_with_ids(answered, before, start)])
    # The store would correct its counts by an estimate.
    if has_bill := bool(chat.answer) and not chat.bill.is_estimate:
        messages[-1]["usage"] = {**chat.bill.usage, "model": chat.bill.model}
        # Otherwise the store would take an equal answer from another call for a repeat of this one.
        messages[-1]["metadata"] = {CALL: random_text()}
    is_new = False
    for batch in in_batches(messages):
        parent_seq, is_new = await _append(chain, batch, chat.format, parent_seq)
    return chain, not origin, has_bill and is_new


async def _first_context(tenant: Tenant, chat: Chat, answered: History) -> Chain:
    """Two gateways that begin to record the same chat choose the same id, unless it is taken by a
    deleted chat."""
    chain = Chain(tenant, f"chat_{answered.opening()}")
    with suppress(NotFound):
        if (await chain.get())["status"] == "active":
            return chain
        chain = Chain(tenant, f"chat_{random_text(24)}")
    await configure(chain, {**chat.settings, "default_metadata": chat.names})
    return chain


def _with_ids(history: History, before: str, start: int) -> Iterator[Json]:
    """The messages from `start` on, which follow the fingerprint `before`."""
    for at, fingerprint in enumerate(history.fingerprints(before, start), start):
        message = history.messages[at]
        if not history.is_compared(at):
            own = history.hasher.short(msgspec.json.encode([at - start, message]))
            fingerprint = f"{fingerprint}-{own}".removeprefix("-")
        yield {**message, "id": fingerprint}


async def _append(
    chain: Chain, batch: list[Json], format: str, parent_seq: int
) -> tuple[int, bool]:
    """Append those of the messages that are not stored yet. Returns the seq of the last one, and
    whether it was among them."""
    while batch:
        try:
            appended = await chain.context.append(
                batch, format=format, parent=parent_seq, recall=False, create=False
            )
            return appended.seq, True
        except Conflict as conflict:
            if conflict.code != "idempotency_conflict" or not conflict.details.get("ids"):
                raise
            # A stored fingerprint proves that all messages before it are stored too.
            last_id, parent_seq = conflict.details["ids"][-1], conflict.details["seqs"][-1]
            batch = batch[[each["id"] for each in batch].index(last_id) + 1 :]
    return parent_seq, False
