"""Supplies the two streams for web pages: a chat's events, and the chunks of one answer."""

from collections import deque
from collections.abc import AsyncGenerator, Collection
from typing import Any

import msgspec

from context_node.admission.streams import StreamMemory
from context_node.http.calls import Call
from context_node.http.handlers.streams import Source, StreamEnd, with_files
from context_node.http.handlers.visitors import page_for_visitor
from context_node.http.schema.queries import StreamQuery, UiEventsQuery, UiQuery
from context_node.http.schema.responses import ChatState, UiPageResponse
from context_node.service.pages.answer_chunks import AnswerChunks
from context_node.service.pages.page_events import Outdated, PageEvent, PageEvents
from context_node.service.pages.page_reads import UiPage, Viewer, read_page
from context_node.service.pages.ui_chunks import Chunk
from context_node.state.api.errors import ContextNotFound, Overloaded
from context_node.state.api.views import ContextView, Frame, TurnView

RETRY_MS, DELETED_RETRY_MS = 250, 60_000
"""How long a browser waits before it connects again."""

HAND_IN_S = 2.0
"""How long a stopped answer is followed for the words that only its writer has so far."""

_ACCESS_FIELDS = "user", "visibility"
"""The metadata by which an app decides who may read a chat."""


async def find_chat(call: Call, context_id: str, query: UiQuery) -> ContextView | None:
    """Return the context whose owner the app has checked, or None if it does not exist."""
    try:
        view = await call.service.reads.get_context(context_id)
    except ContextNotFound:
        return None
    return view if query.incarnation in (None, view.incarnation) else None


def viewer_of(query: UiQuery) -> Viewer:
    return Viewer(query.files, page_for_visitor) if query.visitor else Viewer(query.files)


def turn_of(view: ContextView | None) -> TurnView | None:
    return None if view is None else view.turn or None


def page_response(view: ContextView | None, page: UiPage) -> UiPageResponse:
    turn = turn_of(view)
    return UiPageResponse(page.messages(turn), page.previous, turn, _chat_state(view))


def _chat_state(view: ContextView | None) -> ChatState:
    metadata = {} if view is None else view.metadata
    cleared_seq = 0 if view is None else view.cleared_seq or 0
    return ChatState(metadata.get("title"), metadata.get("visibility"), cleared_seq)


def frames_of(call: Call, view: ContextView, query: UiQuery, memory: StreamMemory) -> Source:
    """Return the ordinary stream of a context. It ends if that is purged."""
    bound = StreamQuery(visitor=query.visitor, incarnation=view.incarnation)
    return Source(call, view.id, bound, memory)


class PageSource:
    """Supplies a page, and then the events that keep it current."""

    def __init__(
        self, call: Call, context_id: str, query: UiEventsQuery, memory: StreamMemory
    ) -> None:
        self._call, self._context_id, self._query, self._memory = call, context_id, query, memory
        self._ends_at = call.environment.clock() + query.duration_s
        self._ready: deque[Frame] = deque()
        self._file_keys: set[str] = set()
        self._view: ContextView | None = None
        self._following: tuple[Source, PageEvents] | None = None
        self._page_id = ""
        """Names the state of the chat while the browser has exactly that. Otherwise empty."""
        self._is_over = False

    async def open(self, last_event_id: str) -> None:
        """Read the page. It is not sent if the browser has it already."""
        self._view = view = await find_chat(self._call, self._context_id, self._query)
        is_new = self._query.incarnation in (None, "none")
        if view is not None and view.status == "active":
            await self._read_page(view, last_event_id)
        elif view is None and is_new:
            self._queue(PageEvent("page", page_response(None, UiPage())))
        else:
            self._end_as_deleted()

    async def next(self, timeout_s: float) -> Frame | None:
        if not self._ready:
            if self._is_over or self._call.environment.clock() >= self._ends_at:
                raise StreamEnd("connect again")
            await (self._follow if self._following else self._wait_for_chat)(timeout_s)
        return self._ready.popleft() if self._ready else None

    def data(self, frame: Frame) -> AsyncGenerator[bytes, None]:
        return with_files(self._call, self._context_id, self._memory, frame.data, self._file_keys)

    def envelope(self, frame: Frame | None) -> tuple[bytes, bytes]:
        if frame is None or frame.event == "closing":
            return b": ", b"\n\n"
        fields = b""
        if frame.event == "page":
            fields = b"id: %b\n" % self._page_id.encode()
        elif self._page_id:
            self._page_id, fields = "", b"id:\n"
        if frame.event == "deleted":
            fields += b"retry: %d\n" % DELETED_RETRY_MS
        return b"%bevent: %b\ndata: " % (fields, frame.event.encode()), b"\n\n"

    def close(self) -> None:
        if self._following is not None:
            self._following[0].close()

    async def _wait_for_chat(self, timeout_s: float) -> None:
        """End the stream when the chat appears. Only the app can check who owns it."""
        service = self._call.service
        await service.streams.wait_for_context(self._context_id, timeout_s)
        self._is_over = await find_chat(self._call, self._context_id, UiQuery()) is not None
        if self._is_over:
            raise StreamEnd("connect again")

    async def _follow(self, timeout_s: float) -> None:
        assert self._following is not None
        frames, events = self._following
        self._file_keys = events.tail.file_keys
        if (frame := await frames.next(timeout_s)) is None:
            events.trim()
        elif frame.event in ("tombstoned", "purged"):
            self._end_as_deleted()
        elif frame.event == "context_metadata":
            await self._note_metadata()
        else:
            try:
                self._queue(*events.events(frame))
            except Outdated:
                assert self._view is not None
                await self._read_page(self._view)
                return
            self._file_keys |= events.tail.file_keys
        _pin(self._memory, events.tail.size_bytes)

    async def _read_page(self, known: ContextView, last_event_id: str = "") -> None:
        """Subscribe before the read, so that no change falls between the two."""
        self.close()
        call, query = self._call, self._query
        frames = frames_of(call, known, query, self._memory)
        await frames.open(-1)
        try:
            with await self._memory.turn():
                view = await self._read_view(known)
                page_id = f"{view.incarnation}-{view.revision}-{query.visitor:d}"
                is_idle = (turn := turn_of(view)) is None or turn.state != "running"
                is_known = is_idle and page_id == last_event_id
                limit = 1 if is_known else query.limit
                page = await read_page(call.service.reads, view.id, viewer_of(query), limit)
                if not is_known:
                    self._queue(PageEvent("page", page_response(view, page)))
            await self._read_view(view)  # Another user may have taken the id during the read.
        except BaseException:
            self._ready.clear()
            frames.close()
            raise
        self._following = frames, PageEvents(page, turn, query.files)
        self._page_id = page_id if is_idle else ""
        self._file_keys = page.file_keys

    async def _read_view(self, known: ContextView) -> ContextView:
        """Read the context again. Raises `StreamEnd` if the app has to check its reader anew."""
        view = await self._call.service.reads.get_context(known.id)
        is_same = all(
            view.metadata.get(name) == known.metadata.get(name) for name in _ACCESS_FIELDS
        )
        if not (is_same and (view.incarnation, view.status) == (known.incarnation, "active")):
            raise StreamEnd("connect again")
        return view

    async def _note_metadata(self) -> None:
        assert self._view is not None
        view = await self._read_view(self._view)
        self._queue(PageEvent("chat", {"chat": _chat_state(view)}))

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

    async def next(self, timeout_s: float) -> Frame | None:
        answer, clock = self._answer, self._call.environment.clock
        if answer.is_over:
            raise StreamEnd("the answer has ended")
        if answer.awaits_writer:
            self._gives_up_at = self._gives_up_at or clock() + HAND_IN_S
            timeout_s = min(timeout_s, self._gives_up_at - clock())
        if timeout_s < 0:
            return self._batch(answer.end())
        frame = await self._frames.next(timeout_s)
        chunks = [] if frame is None else answer.chunks(frame)
        if frame is not None and frame.event == "message":
            _pin(self._memory, answer.tail.size_bytes)
        return self._batch(chunks) if chunks else None

    def data(self, frame: Frame) -> AsyncGenerator[bytes, None]:
        keys: Collection[str] = self._answer.tail.file_keys
        return with_files(self._call, self._context_id, self._memory, frame.data, keys)

    def envelope(self, frame: Frame | None) -> tuple[bytes, bytes]:
        return (b": " if frame is None or frame.event == "closing" else b""), b"\n\n"

    def _batch(self, chunks: list[Chunk]) -> Frame:
        lines = [b"data: " + msgspec.json.encode(chunk) for chunk in chunks]
        if self._answer.is_over:
            lines.append(b"data: [DONE]")
        sent = self._answer.writer.sent
        news = {name: value for name, value in sent.items() if self._told.get(name) != value}
        self._told |= news
        data = b"%b\nid: %b" % (b"\n\n".join(lines), msgspec.json.encode(news))
        is_text = len(chunks) == 1 and "delta" in chunks[0]
        return Frame("text" if is_text else "chunks", None, data)


def _pin(memory: StreamMemory, size_bytes: int) -> None:
    if not memory.pin(size_bytes):
        raise Overloaded("Too many long answers are followed here; connect again.", retry_after_s=1)
