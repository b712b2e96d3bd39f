"""Records the chats of apps that send their whole history, each as one context.

The id of a context is a hash of two answers in a row, so a later request finds it, and two users
who both got "Hello!" stay apart. A request without an earlier answer, such as one for a title, is
not recorded. The id of an answer's message is a hash of all answers so far, so an edited question
or another try begins a branch at the last answer that the store has.

Recording follows the answer, and never fails it. What was missed comes with the next request.
The usage of an answer that is not stored is reported by itself, so the store counts each call once.
"""

import asyncio
import logging
from collections.abc import Iterator, Sequence
from typing import NamedTuple

import msgspec

from context_gateway.admission import in_thread_if_large, leave_room_to, used_bytes
from context_gateway.chains.chain import Chain
from context_gateway.chains.tenants import CHAINS_MAX, Tenant
from context_gateway.chains.writes import configure, in_batches
from context_gateway.metrics import Metrics
from context_gateway.protocol.errors import Json
from context_gateway.protocol.histories import Answers, answers_in
from context_gateway.protocol.ids import digest_text, random_text
from context_windows.models.names import NAME_CHARACTERS_MAX
from contextstore import ContextStoreError, NotFound

logger = logging.getLogger(__name__)

CLOSE_S = 5.0
"""How long the last recordings may take when the gateway stops."""

REPORTS_MAX = 1_000
"""Number of reports of usage that may wait for the store."""

WAITS = ""
"""In place of the id of a context: the chat has none until its next anchor."""

_OF_STORE = ("pinned", "hidden", "open", "token_count", "inserted_at", "metadata", "usage")
"""Members of a message that no caller of the gateway may set."""


class Bill(NamedTuple):
    """What the model's server has counted for an answer."""

    usage: Json
    model: str
    left_out_tokens: int


class Chat(NamedTuple):
    """A request's history with its new answer."""

    messages: Sequence[Json]
    format: str
    bill: Bill | None
    names: Json
    """The `user` and the `session`, as far as the request names them."""
    settings: Json
    """Members of the PUT that creates its context."""


class Recorder:
    """Owns the recordings in progress, which hold at most `bytes_max`, or else one alone."""

    def __init__(self, metrics: Metrics, bytes_max: int) -> None:
        self._metrics, self._bytes_max = metrics, bytes_max
        self._tasks: dict[asyncio.Task[None], int] = {}
        self._reports: set[asyncio.Task[None]] = set()
        self._contexts: dict[str, asyncio.Future[str | None]] = {}
        """By the newest answer of a chat, the id of its context once it is recorded that far."""

    def record(self, tenant: Tenant, chat: Chat) -> None:
        """Begin to record the chat of the running request."""
        if self._tasks and sum(self._tasks.values()) + used_bytes() > self._bytes_max:
            self.report(tenant, chat.bill)
            return self._fail("too many recordings are waiting for the store")
        task = asyncio.create_task(self._record(tenant, chat), name="recording")
        self._tasks[task] = used_bytes()
        task.add_done_callback(self._tasks.pop)
        leave_room_to(task)

    def report(self, tenant: Tenant, bill: Bill | None) -> None:
        """Begin to report the usage of an answer that is not stored."""
        if bill and len(self._reports) >= REPORTS_MAX:
            logger.warning("Usage was not reported: too many reports are waiting for the store.")
        elif bill:
            self._reports.add(task := asyncio.create_task(_report(tenant, bill), name="usage"))
            task.add_done_callback(self._reports.remove)

    async def close(self) -> None:
        for tasks in self._tasks, self._reports:  # A recording may end with a report.
            _, late = await asyncio.wait(tasks, timeout=CLOSE_S) if tasks else ((), set())
            for task in late:
                task.cancel()

    async def _record(self, tenant: Tenant, chat: Chat) -> None:
        answers = await in_thread_if_large(lambda: answers_in(chat.messages))
        if len(answers.ids) < 2:
            self.report(tenant, chat.bill)
            return self._metrics.recordings.labels("skipped").inc()
        scope = msgspec.json.encode([tenant.prefix, chat.names], order="sorted").decode()
        before, key = (digest_text((scope + each).encode()) for each in answers.ids[-2:])
        earlier, twin = self._contexts.pop(before, None), self._contexts.get(key)
        recorded = self._contexts[key] = asyncio.Future()
        if len(self._contexts) > CHAINS_MAX:
            del self._contexts[next(iter(self._contexts))]
        context_id, is_new = None, False
        try:
            if twin is not None:  # Another try gave the same answer. Only one of them stores it.
                await twin
            known_id = None if earlier is None else await earlier
            context_id, is_new = await _store(tenant, chat, answers, scope, known_id)
            self._metrics.recordings.labels("ok" if context_id else "skipped").inc()
        except ContextStoreError as error:
            self._fail(error.message)
        finally:
            recorded.set_result(context_id)
        if not is_new:
            self.report(tenant, chat.bill)

    def _fail(self, reason: str) -> None:
        self._metrics.recordings.labels("failed").inc()
        logger.warning("A chat was not recorded: %s", reason)


async def _report(tenant: Tenant, bill: Bill) -> None:
    body = bill._replace(model=bill.model[:NAME_CHARACTERS_MAX])._asdict()
    try:
        await tenant.store.request("POST", "/v1/usage", body, key=random_text(20))
    except ContextStoreError as error:
        logger.warning("Usage was not reported: %s", error.message)


async def _store(
    tenant: Tenant, chat: Chat, answers: Answers, scope: str, known_id: str | None
) -> tuple[str, bool]:
    """Returns the id of the chat's context or `WAITS`, and whether it has got the new answer only
    now. `known_id` is that of a context which probably has all earlier answers."""
    count = len(answers.ends) - 1
    if known_id == WAITS and count - 1 not in answers.anchors():
        return WAITS, False
    if known_id:
        try:
            await _append(Chain(tenant, known_id), chat, answers, count)
            return known_id, True
        except NotFound:
            pass  # It was erased, or has other answers before these.
    for number in answers.anchors():
        chain = Chain(tenant, f"chat_{answers.pair(number, scope)}")
        if await chain.exists():
            stored = await _count_stored(chain, answers.ids[:count])
            is_new = stored < count or not await chain.message(answers.ids[-1], media="reference")
            await _append(chain, chat, answers, stored)
            return chain.id, is_new
        if number == count - 1:
            await configure(chain, {**chat.settings, "default_metadata": chat.names})
            await _append(chain, chat, answers, 0)
            return chain.id, True
    return WAITS, False


async def _count_stored(chain: Chain, ids: Sequence[str]) -> int:
    """The number of first answers that the context has. It usually has all."""
    low, high, tried = 0, len(ids), len(ids)
    while low < high:
        if await chain.message(ids[tried - 1], media="reference") is None:
            high = tried - 1
        else:
            low = tried
        tried = (low + high + 1) // 2
    return low


async def _append(chain: Chain, chat: Chat, answers: Answers, stored: int) -> None:
    """Append what follows the first `stored` answers. The new answer is an append of its own: after
    another try, its question is there already."""
    parent: int | str = answers.ids[stored - 1] if stored else 0
    messages = [*_named(chat, answers, stored)]
    if chat.bill:
        messages[-1]["usage"] = {**chat.bill.usage, "model": chat.bill.model}
    own = answers.ends[-1] - answers.starts[-1]
    for batch in [*in_batches(messages[:-own]), messages[-own:]]:
        appended = await chain.context.append(
            batch, format=chat.format, parent=parent, recall=False, create=False
        )
        parent = appended.seq


def _named(chat: Chat, answers: Answers, stored: int) -> Iterator[Json]:
    """The messages behind the first `stored` answers, with ids that make a repeat store nothing.
    The last message of an answer has the id of that answer."""
    for number in range(stored, len(answers.ids)):
        first = answers.ends[number - 1] if number else 0
        start, end, answer_id = answers.starts[number], answers.ends[number], answers.ids[number]
        before = answers.ids[number - 1] if number else ""
        question_id = digest_text(msgspec.json.encode([before, chat.messages[first:start]]))
        for at, message in enumerate(chat.messages[first:end], first):
            name = f"{question_id if at < start else answer_id}-{at}"
            kept = {member: message[member] for member in message if member not in _OF_STORE}
            yield {**kept, "id": answer_id if at == end - 1 else name}
