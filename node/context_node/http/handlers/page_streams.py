"""Supplies the two streams for web pages: a chat's events, and the chunks of one answer."""

import asyncio
import math
import random
from collections import deque
from collections.abc import AsyncGenerator, Collection
from contextlib import suppress
from functools import partial
from typing import Any, NamedTuple

import msgspec

from context_node.admission.scheduler import LARGE_WORK_BYTES
from context_node.admission.streams import StreamMemory
from context_node.http.calls import Call
from context_node.http.handlers.audiences import AnswerEvents, Reader, page_for, title_for
from context_node.http.handlers.streams import COMPLETE, Source, StreamEnd, with_files
from context_node.http.schema.queries import StreamQuery, UiEventsQuery, UiQuery
from context_node.http.schema.responses import ChatState, UiPageResponse, WindowSize
from context_node.service.pages.answer_chunks import AnswerChunks
from context_node.service.pages.page_events import Outdated, PageEvent, PageEvents
from context_node.service.pages.page_reads import UiPage, Viewer, read_page
from context_node.service.pages.ui_chunks import Chunk
from context_node.service.streams.subscriptions import Take
from context_node.state.api.context_keys import ContextKey
from context_node.state.api.errors import ContextNotFound, Overloaded
from context_node.state.api.views import ContextView, Frame, Role, TurnView
from context_node.state.shard.members import OWNER, VISIBILITY
from context_windows.messages.file_stubs import SIGN

RETRY_MS, DELETED_RETRY_MS = 250, 60_000
"""How long a browser waits before it connects again."""

HAND_IN_S = 2.0
"""How long a stopped answer is followed for the words that only its writer has so far."""

TRIM_S = 2.0
"""After this pause in its events, a page's stream forgets the messages of a finished turn."""

BATCH_BYTES = 32 << 10
"""The events of changes that come together share one write, until they reach this size."""

PAUSE_S = 1.0
"""How often a page for whose answer the node has no memory checks whether it can go on."""

TIMER_STEP_S = 0.001
"""The event loop's timers may fire this much early."""

EARLY_SHARE, ENDING_TOGETHER = 0.05, 32
"""See `_end_time`."""

_FILE_SIGN = SIGN.encode()
_ACCESS_FIELDS = OWNER, VISIBILITY
"""The metadata by which an app decides who may read a chat."""


async def find_chat(call: Call, context_id: str) -> ContextView | None:
    """Return the context whose owner the app has checked, or that the request's user may read.
    None if there is none."""
    try:
        view = await call.service.reads.get_context(context_id)
    except ContextNotFound:
        return None
    if call.user is None:
        return view if call.context_key.matches(view.key) else None
    role = call.user.role_in(view)
    if role is None or call.role not in (None, "visitor", role):
        return None
    call.role = call.role or role
    return view


def viewer_of(call: Call, query: UiQuery) -> Viewer:
    """Call `find_chat` first. No page gets what its chat's owner would not."""
    if call.role in (None, "owner"):
        return Viewer(query.files)
    return Viewer(query.files, partial(page_for, Reader(call.role, call.rater), for_ui=True))


def turn_of(view: ContextView | None) -> TurnView | None:
    return None if view is None else view.turn or None


def _is_running(turn: TurnView | None) -> bool:
    return turn is not None and turn.state == "running"


def page_response(role: Role | None, view: ContextView | None, page: UiPage) -> UiPageResponse:
    turn = turn_of(view)
    return UiPageResponse(page.messages(turn), page.previous, turn, _chat_state(role, view))


def _chat_state(role: Role | None, view: ContextView | None) -> ChatState:
    if view is None:
        return ChatState(None, None, 0, None)
    title, visibility = title_for(role, view), view.metadata.get("visibility")
    window = WindowSize(view.used_tokens, view.token_budget) if view.status == "active" else None
    return ChatState(title, visibility, view.cleared_seq or 0, window)


def frames_of(call: Call, view: ContextView, memory: StreamMemory) -> Source:
    """Return the stream of a context, for the chunks of an answer. It ends if that is purged."""
    return Source(call, view.key, StreamQuery(), memory, AnswerEvents())


class _Pause(NamedTuple):
    """A page's stream does not follow its chat, because the node has no memory for the answer."""

    answer_bytes: int
    was_running: bool


class PageSource:
    """Supplies a page, and then the events that keep it current."""

    def __init__(
        self, call: Call, context_id: str, query: UiEventsQuery, memory: StreamMemory
    ) -> None:
        self._call, self._context_id, self._query, self._memory = call, context_id, query, memory
        streams = call.environment.metrics.streams
        self._ends_at = _end_time(call.environment.clock(), query.duration_s, streams)
        self._ready: deque[Frame] = deque()
        self._file_keys: set[str] = set()
        self._view: ContextView | None = None
        self._frames: Source | None = None
        self._events: PageEvents | None = None
        self._chat = _chat_state(None, None)
        """What the browser has of it."""
        self._page_id = ""
        """Names the state of the chat while the browser has exactly that. Otherwise empty."""
        self._is_over = False
        self._trims_at = math.inf
        self._pause: _Pause | None = None

    async def open(self, last_event_id: str) -> None:
        """Read the page. It is not sent if the browser has it already."""
        frames = await self._subscribe()
        self._view = view = await find_chat(self._call, self._context_id)
        if view is not None and view.status == "active":
            await self._begin(frames, view, last_event_id)
            return
        self.close()
        if view is None and not self._call.context_key.has_existed:
            self._queue(PageEvent("page", page_response(None, None, UiPage())))
        else:
            self._end_as_deleted()

    async def next(self, send_now: Take) -> Frame | None:
        if not self._ready:
            left_s = self._ends_at - self._call.environment.clock()
            if self._is_over or left_s <= TIMER_STEP_S:
                raise StreamEnd("connect again")
            if self._pause is not None:
                await self._wait_for_room(self._pause, left_s)
            elif self._frames is None or self._events is None:
                await self._wait_for_chat(left_s)
            else:
                await self._follow(self._frames, self._events, left_s, send_now)
        return self._next_batch() if self._ready else None

    def data(self, frame: Frame) -> AsyncGenerator[bytes]:
        return with_files(self._call, self._context_id, self._memory, frame.data, self._file_keys)

    def envelope(self, frame: Frame | None) -> tuple[bytes, bytes]:
        if frame is None or frame.event == "closing":
            return b": ", b"\n\n"
        if frame.event == COMPLETE:
            return b"", b""
        fields = b""
        if frame.event == "page":
            fields = b"id: %b\n" % self._page_id.encode()
        elif self._page_id:
            self._page_id, fields = "", b"id:\n"
        if frame.event == "deleted":
            fields += b"retry: %d\n" % DELETED_RETRY_MS
        return b"%bevent: %b\ndata: " % (fields, frame.event.encode()), b"\n\n"

    def close(self) -> None:
        if self._frames is not None:
            self._frames.close()
            self._frames = None

    def _next_batch(self) -> Frame:
        """Take the next events as one frame. A large one, or one with files, goes alone."""
        events = []
        while self._ready and _is_small(frame := self._ready[0]):
            events.append(self._ready.popleft().data.join(self.envelope(frame)))
        return Frame(COMPLETE, None, b"".join(events)) if events else self._ready.popleft()

    async def _wait_for_chat(self, timeout_s: float) -> None:
        """End the stream when the chat appears. Only the app can check who owns it."""
        service = self._call.service
        await service.streams.wait_for_context(self._context_id, timeout_s)
        with suppress(ContextNotFound):
            self._is_over = bool(await service.reads.get_context(self._context_id))
        if self._is_over:
            raise StreamEnd("connect again")

    async def _follow(
        self, frames: Source, events: PageEvents, timeout_s: float, send_now: Take
    ) -> None:
        assert self._view is not None
        self._file_keys = events.tail.file_keys
        clock, take = self._call.environment.clock, partial(self._take_text, events, send_now)
        try:
            frame = await frames.pull(min(timeout_s, self._trims_at - clock()), take)
            if frame is not None:
                await self._note_frames(frames, events, frame, take)
                self._trims_at = clock() + TRIM_S if events.tail.size_bytes else math.inf
            elif clock() >= self._trims_at - TIMER_STEP_S:
                events.trim()
                self._trims_at = math.inf
        except Outdated:
            self._ready.clear()  # They may have text that has been erased since.
            await self._begin_again(self._view)
            return
        if not self._memory.pin(events.tail.size_bytes):
            self._shrink_or_pause(events)

    async def _note_frames(
        self, frames: Source, events: PageEvents, frame: Frame | None, take: Take
    ) -> None:
        """Queue the events of a frame, and of those that have come with it. Raises `Outdated`."""
        assert self._view is not None
        may_resize, read_bytes = False, 0
        while frame is not None:
            if frame.event in ("tombstoned", "purged"):
                self._ready.clear()
                return self._end_as_deleted()
            if frame.event == "context_metadata":
                self._note_chat(await self._read_view(self._view))
            else:
                self._note_frame(events, frame)
                may_resize |= events.may_resize_window(frame)
            read_bytes += len(frame.data)
            has_more = frames.may_have_frames and read_bytes < BATCH_BYTES
            frame = await frames.pull(0, take) if has_more else None
        if may_resize:
            await self._note_window(self._view)

    def _shrink_or_pause(self, events: PageEvents) -> None:
        """The stream stays open, because its browser would be back at once for the whole page."""
        events.trim()
        if not self._memory.pin(size := events.tail.size_bytes):
            self.close()
            self._events, self._pause = None, _Pause(size, _is_running(events.turn))
            self._memory.pin(0)

    async def _wait_for_room(self, pause: _Pause, timeout_s: float) -> None:
        """Send the page again if its answer has ended, or has room to double."""
        assert self._view is not None
        self._memory.hold(0)
        await asyncio.sleep(min(timeout_s, PAUSE_S))
        turn = turn_of(await self._read_view(self._view))
        has_ended = pause.was_running and not _is_running(turn)
        if has_ended or self._memory.pin(2 * pause.answer_bytes):
            self._pause = None
            await self._begin_again(self._view)

    def _note_frame(self, events: PageEvents, frame: Frame) -> None:
        """Queue what a frame means for the page. Raises `Outdated`."""
        self._queue(*events.events(frame))
        self._file_keys |= events.tail.file_keys

    def _take_text(self, events: PageEvents, send_now: Take, frame: Frame) -> bool:
        self._note_frame(events, frame)
        if self._ready and not send_now(batch := self._next_batch()):
            self._ready.appendleft(batch)
        return self._memory.pin(events.tail.size_bytes) and not self._ready

    async def _subscribe(self) -> Source:
        """Subscribe before each read, so that no change falls between the two. The read then shows
        whether this is still the context whose owner the app has checked."""
        self.close()
        self._frames = Source(self._call, ContextKey(self._context_id), StreamQuery(), self._memory)
        await self._frames.open(-1)
        return self._frames

    async def _begin_again(self, known: ContextView) -> None:
        frames = await self._subscribe()
        await self._begin(frames, await self._read_view(known))

    async def _begin(self, frames: Source, view: ContextView, last_event_id: str = "") -> None:
        """Queue the page, and follow the chat from there."""
        if not frames.is_open:
            raise StreamEnd("connect again")  # The chat has appeared since the subscription.
        query, turn = self._query, turn_of(view)
        page_id = f"{view.incarnation}-{view.revision}-{self._call.role == 'visitor':d}"
        is_idle = not _is_running(turn)
        is_known = is_idle and page_id == last_event_id
        if is_known and (turn is None or turn.state not in ("waiting", "paused")):
            # Each idle tab comes here once a minute, so it reads no message.
            self._events = PageEvents.resumed(view.head_seq, turn, query.files)
        else:
            self._events = None
            self._memory.hold(0)
            await self._memory.reserve(LARGE_WORK_BYTES)  # A larger read reserves more itself.
            with await self._memory.turn():
                limit = 1 if is_known else query.limit
                viewer = viewer_of(self._call, query)
                page = await read_page(self._call.service.reads, view.id, viewer, limit)
                if not is_known:
                    self._queue(PageEvent("page", page_response(self._call.role, view, page)))
            self._memory.hold(sum([len(frame.data) for frame in self._ready]))
            # Another user may have taken the id during the read. The error then ends the stream.
            await self._read_view(view)
            self._events = PageEvents(page, turn, query.files)
            self._file_keys = page.file_keys
        self._page_id = page_id if is_idle else ""
        self._chat = _chat_state(self._call.role, view)

    async def _read_view(self, known: ContextView, local: int | None = None) -> ContextView:
        """Read the context again. Raises `StreamEnd` if the app has to check its reader anew."""
        view = await self._call.service.reads.get_context(known.id, local)
        is_same = all(
            view.metadata.get(name) == known.metadata.get(name) for name in _ACCESS_FIELDS
        )
        if (user := self._call.user) is None:
            is_same &= view.members == known.members
        else:
            is_same &= user.role_in(view) == user.role_in(known)
        if not (is_same and known.key.matches(view.key) and view.status == "active"):
            raise StreamEnd("connect again")
        return view

    async def _note_window(self, known: ContextView) -> None:
        """The frames come from this node's replica, so a local read is new enough."""
        # If the chat is gone or has other readers now, a later frame ends the stream.
        with suppress(ContextNotFound, StreamEnd):
            self._note_chat(await self._read_view(known, local=0))

    def _note_chat(self, view: ContextView) -> None:
        if (chat := _chat_state(self._call.role, view)) != self._chat:
            self._chat = chat
            self._queue(PageEvent("chat", {"chat": chat}))

    def _end_as_deleted(self) -> None:
        self._queue(PageEvent("deleted", {}))
        self._is_over = True

    def _queue(self, *events: PageEvent) -> None:
        self._ready += [Frame(name, None, msgspec.json.encode(data)) for name, data in events]


class ChunkSource:
    """Supplies the chunks of one answer, in batches. The `id` of a batch has what it changes in the
    page's position."""

    def __init__(
        self,
        call: Call,
        context_id: str,
        frames: Source,
        answer: AnswerChunks,
        memory: StreamMemory,
    ) -> None:
        self._call, self._context_id, self._memory = call, context_id, memory
        self._frames, self._answer = frames, answer
        self._told: dict[str, Any] = {}
        self._gives_up_at: float | None = None
        self._kept: Frame | None = None
        """A batch that could not be written at once."""

    async def next(self, send_now: Take) -> Frame | None:
        answer, clock = self._answer, self._call.environment.clock
        if answer.is_over:
            raise StreamEnd("the answer has ended")
        timeout_s = math.inf
        if answer.awaits_writer:
            self._gives_up_at = self._gives_up_at or clock() + HAND_IN_S
            timeout_s = self._gives_up_at - clock()
        if timeout_s < 0:
            return self._batch(answer.end())
        frame = await self._frames.pull(timeout_s, partial(self._take_text, send_now))
        if frame is None:
            kept, self._kept = self._kept, None
            return kept
        chunks = answer.chunks(frame)
        if frame.event == "message" and not self._memory.pin(answer.tail.size_bytes):
            text = "Too many long answers are followed here; connect again."
            raise Overloaded(text, retry_after_s=1)
        return self._batch(chunks) if chunks else None

    def data(self, frame: Frame) -> AsyncGenerator[bytes]:
        keys: Collection[str] = self._answer.tail.file_keys
        return with_files(self._call, self._context_id, self._memory, frame.data, keys)

    def envelope(self, frame: Frame | None) -> tuple[bytes, bytes]:
        return (b": " if frame is None or frame.event == "closing" else b""), b"\n\n"

    def _take_text(self, send_now: Take, frame: Frame) -> bool:
        if (chunks := self._answer.chunks(frame)) and not send_now(batch := self._batch(chunks)):
            self._kept = batch
        return self._kept is None and not self._answer.is_over

    def _batch(self, chunks: list[Chunk]) -> Frame:
        lines = [b"data: " + msgspec.json.encode(chunk) for chunk in chunks]
        if self._answer.is_over:
            lines.append(b"data: [DONE]")
        sent = self._answer.writer.sent
        news = {name: value for name, value in sent.items() if self._told.get(name) != value}
        self._told |= news
        data = b"%b\nid: %b" % (b"\n\n".join(lines), msgspec.json.encode(news))
        return Frame("chunks" if _FILE_SIGN in data else COMPLETE, None, data)


def _is_small(frame: Frame) -> bool:
    return len(frame.data) < BATCH_BYTES and _FILE_SIGN not in frame.data


def _end_time(now_s: float, duration_s: float, streams: int) -> float:
    """Return when a page's stream ends, on a node that has so many streams.

    That is early by a random time, so that tabs which have connected together, as after the loss of
    a node, drift apart. It is then rounded down, so that up to `ENDING_TOGETHER` tabs connect again
    at once: waking the node costs more than a request. Each takes at most `EARLY_SHARE` off.
    """
    wanted_s = duration_s * min(EARLY_SHARE, ENDING_TOGETHER / max(1, streams))
    step_s = 2.0 ** math.floor(math.log2(max(wanted_s, TIMER_STEP_S)))
    ends_at = now_s + duration_s * (1 - EARLY_SHARE * random.random())
    return ends_at - ends_at % step_s
