"""Turns the leader's decisions about a turn into log entries.

Hold the context's lock while you call a method. Each raises `TurnOutdated` if another write came
first; decide again then.
"""

from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from typing import Any

import msgspec
from msgspec.structs import replace

from context_node.cluster.replication.replica import Replica
from context_node.service.answers import marks
from context_node.service.answers.endings import Endings
from context_node.service.answers.live_answers import LiveAnswers
from context_node.service.answers.marks import BLANK, as_draft, marks_of, with_marks
from context_node.service.appends.appends import Appends
from context_node.service.contexts.writes import Writes
from context_node.service.lookups import require_context
from context_node.state.api.answers import (
    ENDING,
    LEASE,
    UNFINISHED,
    Ending,
    Interruption,
    Piece,
    with_piece,
)
from context_node.state.api.errors import RateLimited, TurnOutdated, VersionConflict
from context_node.state.api.requests import Append, ChooseBranch
from context_node.state.api.results import Appended
from context_node.state.shard.context import Context, ContextMeta
from context_node.state.shard.turns import WAITING_MAX, Action, Question, Turn, TurnChange
from context_node.state.window.stored_items import info_decoder
from context_windows.preparation.new_messages import NewMessage

NO_MESSAGES = Append(())

_ACTIONS: dict[Ending, Action] = {
    "completed": "complete",
    "length": "cut",
    "failed": "fail",
    "stopped": "stop",
    "abandoned": "abandon",
}


@dataclass(frozen=True, slots=True)
class Target:
    """The context that an operation is about. It is looked up at each use, because the replica may
    replace the object during any wait. The properties raise `ContextNotFound`."""

    replica: Replica
    id: str

    @property
    def exists(self) -> bool:
        return self.replica.context(self.id) is not None

    @property
    def context(self) -> Context:
        return require_context(self.replica, self.id)

    @property
    def meta(self) -> ContextMeta:
        return self.context.meta

    @property
    def newest(self) -> Turn | None:
        """The newest turn, or None if there is none or no such context."""
        return self.meta.turn if self.exists else None

    @property
    def turn(self) -> Turn:
        """The newest turn, where one is known to have existed."""
        if (turn := self.meta.turn) is None:
            raise TurnOutdated("The context was replaced.")
        return turn

    def open_message(self, seq: int) -> dict[str, Any] | None:
        """Return a stored message if it is open. Such messages are always in memory."""
        if self.meta.open_message(seq) is None:
            return None
        return dict(msgspec.json.decode(self.context.recent_row(seq)[1]))

    def reserved_version(self, seq: int) -> int:
        """Return the version of the context at which the open draft `seq` got its place."""
        return info_decoder.decode(self.context.recent_row(seq)[2]).first_version


@dataclass(eq=False)
class TurnLog:
    """Proposes the appends that start, continue and end turns."""

    appends: Appends
    writes: Writes
    endings: Endings
    answers: LiveAnswers

    async def start(
        self,
        target: Target,
        turn: Turn,
        append: Append = NO_MESSAGES,
        answer: NewMessage | None = None,
    ) -> None:
        """Let `turn` run, after the messages of `append`. Unless a tool has to run first, the same
        entry reserves the place of the answer, with `answer` as its first form."""
        turn = _running(target, turn)
        draft = None if turn.calls else as_draft(answer or BLANK, turn)
        if draft is not None:
            seq = (target.meta.last_seq if target.exists else 0) + len(append.messages) + 1
            turn = replace(turn, last_seq=seq, draft_seq=seq)
        await self._propose(target, turn, append, draft=draft)

    async def reopen(self, target: Target, turn: Turn, form: NewMessage) -> None:
        """Let `turn` run with the open answer that ends the context as its draft, now in this
        form. The AI SDK goes on in one message after an approval."""
        seq = target.meta.head_seq
        turn = replace(_running(target, turn), last_seq=seq, draft_seq=seq)
        await self._propose(target, turn, Append([as_draft(form, turn)]), fills=seq)

    async def add_waiting(
        self, target: Target, waiting: Sequence[Question], append: Append = NO_MESSAGES
    ) -> None:
        """Store the messages of `append`, and let these questions wait for the running turn."""
        if len(waiting) > WAITING_MAX:
            raise RateLimited(
                f"{WAITING_MAX} questions are waiting for an answer already. Send this one again"
                " later, or stop the turn.",
                retry_after_s=1,
            )
        await self._propose(target, replace(target.turn, waiting=tuple(waiting)), append)

    async def join_waiting(self, target: Target) -> None:
        """Let the running turn answer the questions that wait before its empty draft, because its
        model is about to read them."""
        turn = target.turn
        seen = [each for each in turn.waiting if each.seq < turn.draft_seq]
        draft = self.draft_so_far(target)
        if seen and draft is not None and not marks.has_content(draft.parts):
            turn = replace(turn, last=seen[-1], waiting=turn.waiting[len(seen) :])
            await self._propose(target, turn, Append([as_draft(draft, turn)]), fills=turn.draft_seq)

    async def write(
        self,
        target: Target,
        append: Append,
        ending: Ending | None = None,
        *,
        pauses: bool = False,
        reads_window: bool = False,
    ) -> Appended:
        """Store messages of the running turn. The first takes the draft's place.

        Args:
            ending: How they end the turn, or None if it goes on.
            pauses: Whether the turn waits for a person, and no longer for its worker.
            reads_window: Whether the model will get the window after this write. It then sees the
                questions that have waited, so the turn answers those too.
        """
        old, draft = target.turn, None
        if _paused_answer(target) is not None or _has_placeholder(target):
            old = replace(old, draft_seq=old.last_seq)
        turn = old.after(_ACTIONS[ending] if ending else "pause" if pauses else "write")
        parts = [part for message in append.messages for part in message.parts]
        turn = replace(turn, calls=marks.open_calls(old.calls, parts))
        messages = [
            with_marks(each, marks_of(turn)) for each in _as_output(target, append.messages)
        ]
        if ending:
            messages = _ended(messages, turn, ending)
            has_draft = LEASE in messages[-1].metadata
        elif has_draft := bool(messages) and marks.stays_open(messages[-1]) and not pauses:
            messages[-1] = as_draft(messages[-1], turn)
        elif has_draft := not (turn.calls or pauses):
            if reads_window and turn.waiting:
                turn = replace(turn, last=turn.waiting[-1], waiting=())
            draft = as_draft(BLANK, turn)
        fills = old.draft_seq if messages else 0
        added = len(messages) - bool(fills) + (draft is not None)
        last_seq = target.meta.last_seq + added if added else old.last_seq
        turn = replace(turn, last_seq=last_seq, draft_seq=last_seq if has_draft else 0)
        append = replace(append, messages=messages)
        return await self._propose(target, turn, append, fills, _first_unseen(target), draft)

    async def interrupt(self, target: Target, ending: Interruption) -> None:
        """End the running or paused turn without its writer, and keep the text that the node has.
        After a stop, the draft stays open for the text that only the writer has."""
        await self.forget_closed_draft(target)
        async with self.visiting(target, 0 if target.turn.draft_seq else target.turn.tip_seq):
            draft = self.draft_so_far(target)
            messages = [] if draft is None else [replace(draft, open=ending == "stopped")]
            if (paused := _paused_answer(target)) is not None:
                messages = [marks.as_new(paused)]
            await self.write(target, Append(messages), ending)
        await self.show_previous_answer(target)

    async def drop_waiting(self, target: Target, ending: Interruption) -> None:
        """End the turn that the waiting questions would have got, with an empty answer."""
        await self.close_withdrawn_draft(target)
        if not (waiting := target.turn.waiting):
            return
        async with self.visiting(target, waiting[-1].seq):
            old, seq = target.turn, target.meta.last_seq + 1
            turn = Turn(waiting[0], waiting[-1], last_seq=seq, lost_tokens=old.lost_tokens)
            turn = turn.after(_ACTIONS[ending])
            new = replace(old, waiting=()) if old.state == "running" else turn
            await self._propose(target, new, Append(_ended([], turn, ending)))

    async def close_draft(self, target: Target) -> None:
        """Close the draft that a stop, a clear or an erasure has left open."""
        await self.forget_closed_draft(target)
        if (draft := self.draft_so_far(target)) is not None:
            await self.hand_in(target, target.turn.draft_seq, draft)

    async def close_withdrawn_draft(self, target: Target) -> None:
        """Give its ending to a draft whose turn a clear or an erasure has stopped. Call this before
        another turn replaces the record, because nothing would name the draft afterwards."""
        if (turn := target.newest) is not None and turn.state != "running":
            left = target.open_message(turn.draft_seq)
            if left is not None and UNFINISHED in left["metadata"]:
                await self.close_draft(target)

    async def forget_closed_draft(self, target: Target) -> None:
        """Go on without the draft if it was closed because too much was appended after it."""
        turn = target.turn
        if turn.draft_seq and target.meta.open_message(turn.draft_seq) is None:
            await self._propose(target, replace(turn, draft_seq=0), NO_MESSAGES)

    async def forget_writer(self, target: Target) -> None:
        """Take an abandoned turn's token away, so that its writer cannot be revived."""
        await self._propose(target, replace(target.turn, token=""), NO_MESSAGES)

    async def hand_in(self, target: Target, seq: int, message: NewMessage) -> None:
        """Replace an open message of a stopped turn for the last time. Only an `open` answer with
        a call that still runs keeps its place, for that call's result."""
        if (stored := target.open_message(seq)) is None:
            raise TurnOutdated("The message was closed.")
        kept = {name: value for name, value in stored["metadata"].items() if name in marks.OF_TURN}
        kept |= {ENDING: "stopped"} if stored["role"] == "assistant" else {}
        stays = message.open and marks.has_running_call(message)
        kept |= {LEASE: stored["metadata"][LEASE]} if stays else {}
        message = replace(marks.interrupted(message), id=stored.get("id", message.id), open=stays)
        turn = target.turn
        turn = replace(turn, draft_seq=0) if turn.draft_seq == seq else turn
        await self._propose(target, turn, Append([with_marks(message, kept)]), fills=seq)

    def draft_so_far(self, target: Target, piece: Piece | None = None) -> NewMessage | None:
        """Return the turn's draft with the text that is only in memory, or with that of `piece`.
        None if the turn has no open draft."""
        seq = target.turn.draft_seq
        if (stored := target.open_message(seq)) is None:
            return None
        piece = piece or self.answers.piece(target.id, seq)
        return marks.as_new((piece and with_piece(stored, piece)) or stored)

    async def show_previous_answer(self, target: Target) -> None:
        """If the turn has ended without a word in place of an earlier answer, show that again."""
        live = self.answers.of(target.replica, target.id)
        await self.endings.restore_previous_answer(live, target.turn.last_seq)

    async def switch(self, target: Target, head: int) -> None:
        """Make the branch that ends with `head` the active one."""
        if head == target.meta.head_seq:
            return
        try:
            choice = ChooseBranch("exactly", head, if_version=target.meta.version)
            await self.writes.switch_branch(target.id, choice)
        except VersionConflict:
            raise TurnOutdated("Another write came before the switch.") from None

    @asynccontextmanager
    async def visiting(self, target: Target, seq: int) -> AsyncIterator[None]:
        """Make a branch with message `seq` active during the block, and then the user's again.

        Only the active branch has a window, and can get new messages.
        """
        meta = target.meta
        if not seq or seq in meta.branch:
            yield
            return
        shown, version = meta.head_seq, meta.version + 1
        await self.switch(target, meta.tree.newest_leaf(seq, meta.last_seq))
        try:
            if seq not in target.meta.branch:
                raise TurnOutdated("The user has switched again.")
            yield
        finally:
            # After another switch, the user has chosen.
            while target.exists and target.meta.tree.switched_version == version:
                with suppress(TurnOutdated):
                    await self.switch(target, shown)
                    break

    async def _propose(
        self,
        target: Target,
        turn: Turn,
        append: Append,
        fills: int = 0,
        precedes: int = 0,
        draft: NewMessage | None = None,
    ) -> Appended:
        version = target.meta.version if target.exists else 0
        change = TurnChange(version, target.newest, turn, fills, precedes)
        return await self.appends.append_to_turn(target.replica, target.id, append, change, draft)


def _paused_answer(target: Target) -> dict[str, Any] | None:
    """Return the open answer in which the turn has paused, as the AI SDK's does for an approval. A
    stop has to close its calls."""
    stored = target.open_message(target.turn.last_seq) if target.turn.state == "paused" else None
    is_answer = stored is not None and stored["role"] == "assistant"
    return stored if is_answer and not _has_placeholder(target) else None


def _has_placeholder(target: Target) -> bool:
    """Whether the turn ends with the empty message that a retry keeps for a tool's result."""
    stored = target.open_message(target.turn.last_seq) if target.turn.calls else None
    return stored is not None and not marks.has_content(stored["parts"])


def _running(target: Target, turn: Turn) -> Turn:
    lost = () if target.newest is None else target.newest.lost_tokens
    return replace(turn.after("resume"), lost_tokens=lost)


def _as_output(target: Target, messages: Sequence[NewMessage]) -> list[NewMessage]:
    """Give a writer's first message the draft's id, and note which window the model has read.

    Claude accepts its earlier thinking only while nothing before it has changed.
    """
    output = [replace(message, seq=None, parent=None) for message in messages]
    if not (output and (draft := target.meta.open_message(target.turn.draft_seq))):
        return output
    reserved = target.reserved_version(draft.seq)
    is_rewritten = target.context.window.rewritten_version > reserved
    for position, message in enumerate(output):
        if message.role == "assistant" and message.window_version in (None, reserved):
            # The first keeps the version that the draft has.
            version = reserved if is_rewritten else target.meta.version
            output[position] = replace(message, window_version=version if position else None)
    output[0] = replace(output[0], id=draft.id or output[0].id)
    return output


def _ended(messages: list[NewMessage], turn: Turn, ending: Ending) -> list[NewMessage]:
    """Return a turn's last messages: the final one is the model's, and has the ending."""
    own = marks_of(turn)
    if ending not in ("completed", "length"):
        messages = [marks.interrupted(message) for message in messages]
    if ending == "stopped":
        # These stay open, so that a tool that still finishes can put its result in their place.
        late = own | {LEASE: turn.token}
        messages += [with_marks(marks.stopped_result(call), late) for call in turn.calls]
    last = messages.pop() if messages and messages[-1].role == "assistant" else BLANK
    held = {LEASE: turn.token} if ending == "stopped" and last.open else {}
    return [*messages, with_marks(last, own | held | {ENDING: ending})]


def _first_unseen(target: Target) -> int:
    """Return the first question that came after the model had got its window, or 0."""
    meta, turn = target.meta, target.turn
    asked = [seq for seq, _ in meta.history.questions if seq in meta.branch]
    later = [seq for seq in asked if 0 < turn.draft_seq < seq]
    return min([*later, *[each.seq for each in turn.waiting]], default=0)
