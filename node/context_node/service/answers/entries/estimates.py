"""Estimates the usage of a model's call whose provider has reported none, as after a broken stream.

An estimate is our count of the window and of the output. The provider may bill more, such as
reasoning that it has not shown. A message gets one only if a model has got a window for it.

A framework that runs its own loop may report the usage of all its steps with the last. So the
estimates of such steps wait in the leader's memory, and are dropped if a usage comes.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import NamedTuple

from msgspec.structs import replace

from context_node.service.answers.content import marks, responses, tool_parts
from context_node.service.answers.content.messages import Stored, content_parts, has_content
from context_node.service.answers.entries import requests
from context_node.service.answers.shared.context_ref import ContextRef
from context_node.service.answers.shared.live_answers import EarlierCalls, LiveContext, OwnLoop
from context_node.service.preparation import MessagePreparer
from context_node.state.api.accounts import ACCOUNTS_LEVEL
from context_node.state.api.marks import ESTIMATED, Marks
from context_node.state.api.requests import Append
from context_node.state.api.sent import Sent, decode_sent
from context_node.state.shard.turns import TurnChange
from context_windows.formats.reading.usage import COUNT_MAX, UNKNOWN_MODEL, TokenUsage
from context_windows.preparation.new_messages import NewMessage


class Estimated(NamedTuple):
    append: Append
    loop: OwnLoop | None
    """What the leader has to remember once the append is stored."""


@dataclass(frozen=True, slots=True)
class Estimates:
    """Estimates for the entry of a turn that makes this `change`."""

    ref: ContextRef
    live: LiveContext
    preparer: MessagePreparer
    change: TurnChange

    async def added_to(self, append: Append, is_in_loop: bool) -> Estimated:
        """Return an append of a model's output with the estimate that it needs, if any. With
        `is_in_loop`, its writer goes on without asking for a window."""
        opened = self.ref.meta.open_message(self.change.replaces_seq)
        before = None if opened is None else opened.usage
        earlier, first = self._earlier, append.messages[0]
        if earlier is not None and first.usage == earlier.usage:  # The writer only repeats it.
            first = replace(first, usage=None)
            append = self._with(append, 0, first)
        if earlier is not None and self._was_running:
            append = self._with(append, 0, await self._continued(first, earlier))
            append, loop = await self._with_new_calls(append, is_in_loop, start=1)
            return Estimated(append, loop or (OwnLoop(self._token) if is_in_loop else None))
        if before is not None and ESTIMATED in self._replaced.metadata:
            first = await self._revised(first, before)
            return Estimated(self._with(append, 0, first), self.live.loop)
        return await self._with_new_calls(append, is_in_loop, is_reported=before is not None)

    async def _with_new_calls(
        self, append: Append, is_in_loop: bool, start: int = 0, is_reported: bool = False
    ) -> Estimated:
        """Estimate the calls that have written the messages from position `start` on."""
        messages = [
            message if message.usage else marks.without_estimate(message)
            for message in append.messages[start:]
        ]
        append, loop = replace(append, messages=[*append.messages[:start], *messages]), self._loop
        is_reported = is_reported or any(message.usage for message in messages)
        finished = [*filter(self._is_finished, messages)]
        if not (finished or is_reported):
            return Estimated(append, self.live.loop)
        if (sent := self._sent(finished)) is None:
            return Estimated(append, self.live.loop)

        loop = loop or OwnLoop(self._token)
        if is_reported:
            is_in_call = bool(finished) and _may_go_on(finished[-1])
            loop = OwnLoop(loop.token, is_in_call=is_in_call, is_reported=is_in_call)
        else:
            caused = finished if start else self._caused(sent, finished)
            loop = await self._counted(loop, sent, caused)
        if is_in_loop:
            return Estimated(append, loop)
        if loop.unbilled is None:
            return Estimated(append, None if finished else self.live.loop)
        if (position := self._bearer(messages)) is None:
            return Estimated(append, loop)
        bearer = _with_estimate(messages[position], loop.unbilled)
        return Estimated(self._with(append, start + position, bearer), None)

    @property
    def is_takeover(self) -> bool:
        return self.change.new.state == "running" and self.change.new.token != self._token

    async def with_dropped(
        self, append: Append, draft: NewMessage | None
    ) -> tuple[Append, TurnChange]:
        """Return a takeover's entry with an estimate for the old writer's calls that no message
        will have. If a part of its `draft` is kept, that gets the estimate when it is finished."""
        is_kept = any(has_content(message.parts) for message in append.messages[:1])
        dropped = [] if draft is None or is_kept else [draft]
        if self.ref.replica.level() < ACCOUNTS_LEVEL or (sent := self._sent(dropped)) is None:
            return append, self.change
        loop = self._loop or OwnLoop(self._token)
        loop = await self._counted(loop, sent, self._caused(sent, dropped))
        if (usage := loop.unbilled) is None:
            return append, self.change
        usage = replace(usage, model=usage.model or UNKNOWN_MODEL)
        return self._with_payer(append), replace(self.change, dropped_usage=usage)

    @property
    def _token(self) -> str:
        return "" if self.change.old is None else self.change.old.token

    @property
    def _replaced(self) -> Stored:
        stored = self.ref.open_message(self.change.replaces_seq)
        assert stored is not None
        return stored

    @property
    def _loop(self) -> OwnLoop | None:
        """The loop of this entry's writer. A message that an older turn has left open has none."""
        loop, old = self.live.loop, self.change.old
        if loop is None or old is None or loop.token != old.token:
            return None
        return loop if self.change.replaces_seq in (0, old.draft_seq, old.last_seq) else None

    @property
    def _earlier(self) -> EarlierCalls | None:
        """What the replaced message had when this entry's writer got its window."""
        handed, own = self.live.handed, (self._token, self.change.replaces_seq)
        return handed.earlier if handed and (handed.token, handed.draft_seq) == own else None

    @property
    def _was_running(self) -> bool:
        return self.change.old is not None and self.change.old.state == "running"

    def _is_finished(self, message: NewMessage) -> bool:
        """Whether its call is over. A UI message stays open during a pause, which may never end."""
        is_pause = self._was_running and self.change.new.state == "paused"
        is_ended = Marks.of(message.metadata).ending is not None
        return is_pause or is_ended or not message.open or message.role != "assistant"

    def _bearer(self, messages: Sequence[NewMessage]) -> int | None:
        """Return the position of the model's last finished message, preferably one with content."""
        positions = [
            position
            for position, message in enumerate(messages)
            if message.role == "assistant" and self._is_finished(message)
        ]
        spoken = [position for position in positions if has_content(messages[position].parts)]
        return max(spoken or positions, default=None)

    def _sent(self, finished: Sequence[NewMessage]) -> Sent | None:
        """Return the request that has caused these messages, or None if no model has got one."""
        ref, seq = self.ref, self.change.replaces_seq
        recorded = self.change.sent
        sent = decode_sent(recorded) if recorded else requests.sent_for(ref, None, seq)
        if sent is not None and sent.format:
            return sent
        # Another leader has begun the turn, and knew its window.
        is_inherited = sent is not None and self.live.timed_token != self._token
        has_spoken = any(has_content(message.parts) for message in finished)
        if self._loop is not None or (is_inherited and has_spoken):
            return requests.before_draft(ref, seq)
        return None

    def _caused(self, sent: Sent, messages: Sequence[NewMessage]) -> Sequence[NewMessage]:
        """Leave out the first message if the window had it, because it is an earlier step then."""
        seq = self.change.replaces_seq
        return messages[1:] if seq and seq not in sent.without else messages

    async def _continued(self, message: NewMessage, earlier: EarlierCalls) -> NewMessage:
        """Return the next form of a message in which a model goes on. Its usage is a sum, which
        stays an estimate if a part of it is one."""
        opened, handed = self.ref.meta.open_message(self.change.replaces_seq), self.live.handed
        assert opened is not None and handed is not None
        usage = message.usage or opened.usage or earlier.usage
        if usage == earlier.usage and self._is_finished(message):
            parts = content_parts(message.parts)[earlier.part_count :]
            if parts or (self._was_thinking(message) and not earlier.has_open_calls):
                sent = handed.sent
                output = await self._tokens(_written(replace(message, parts=parts)), sent)
                added = TokenUsage(usage.model, sent.used_tokens, output)
                return _with_estimate(message, _sum(usage, added))
        return _with_estimate(message, usage) if ESTIMATED in self._replaced.metadata else message

    async def _counted(self, loop: OwnLoop, sent: Sent, messages: Sequence[NewMessage]) -> OwnLoop:
        """Add the calls that have written these messages to a loop."""
        window_tokens = sent.used_tokens
        for message in messages:
            tokens = await self._tokens(message, sent)
            if message.role != "assistant":
                loop = OwnLoop(loop.token, loop.unbilled)
            elif has_content(message.parts) or self._was_thinking(message):
                written = _written(message)
                is_whole = written.parts == message.parts
                output = tokens if is_whole else await self._tokens(written, sent)
                if not loop.is_reported:
                    added = TokenUsage(
                        _model(sent), 0 if loop.is_in_call else window_tokens, output
                    )
                    loop = replace(loop, unbilled=_sum(loop.unbilled, added))
                goes_on = _may_go_on(message)
                loop = replace(loop, is_in_call=goes_on, is_reported=goes_on and loop.is_reported)
            window_tokens += tokens
        return loop

    def _was_thinking(self, message: NewMessage) -> bool:
        """Whether a stop has met the model before its first word. After any other ending without
        a word, its provider has refused the request, or has never got it."""
        is_stopped = Marks.of(message.metadata).ending == "stopped"
        is_unasked = self._token in (self.live.rejecting_token, self.live.searching_token)
        return is_stopped and bool(self.change.replaces_seq) and not is_unasked

    async def _revised(self, message: NewMessage, before: TokenUsage) -> NewMessage:
        """Return the next form of an open message that has an estimate."""
        if message.usage not in (None, before):
            return marks.without_estimate(message)
        sent = requests.before_draft(self.ref, self.change.replaces_seq)
        old = await self._tokens(_written(self._replaced.as_new()), sent)
        new = await self._tokens(_written(message), sent)
        return _with_estimate(message, _sum(before, TokenUsage(before.model, 0, max(0, new - old))))

    async def _tokens(self, message: NewMessage, sent: Sent) -> int:
        if not message.parts:
            return 0
        (counted,) = await self.preparer.make([message], sent.tokenizer, False, sent.model)
        return sum(part.tokens for part in counted.parts)

    def _with(self, append: Append, position: int, message: NewMessage) -> Append:
        messages = [*append.messages]
        messages[position] = message
        return self._with_payer(replace(append, messages=messages))

    def _with_payer(self, append: Append) -> Append:
        handed = self.live.handed
        return replace(append, payer=append.payer or (handed and handed.payer))


def carried_over(ref: ContextRef, given_up: Stored, draft: NewMessage) -> tuple[NewMessage, int]:
    """Give the copy of a draft that was wrongly abandoned its usage, so that the writer's report
    replaces that. Also returns when it was booked, or 0 if there is none."""
    if "usage" not in given_up.fields or ref.replica.level() < ACCOUNTS_LEVEL:
        return draft, 0
    draft = marks.with_fields(draft, {ESTIMATED: given_up.metadata.get(ESTIMATED)})
    booked_ms = round(1000 * datetime.fromisoformat(given_up.fields["inserted_at"]).timestamp())
    return replace(draft, usage=TokenUsage(**given_up.fields["usage"])), booked_ms


def _with_estimate(message: NewMessage, usage: TokenUsage) -> NewMessage:
    return replace(marks.with_fields(message, {ESTIMATED: True}), usage=usage, billed_tokens=0)


def _may_go_on(message: NewMessage) -> bool:
    """Whether the next message may be of the same response, as an item of OpenAI's Responses is."""
    return message.role == "assistant" and not any(tool_parts.among(message.parts))


def _written(message: NewMessage) -> NewMessage:
    """Return a message with only what its model has written."""
    return replace(message, parts=responses.written_parts(message.parts), source=None)


def _model(sent: Sent) -> str:
    return sent.read_model or sent.alias or sent.model


def _sum(earlier: TokenUsage | None, added: TokenUsage) -> TokenUsage:
    if earlier is None:
        return added
    pairs = zip(earlier.counts, added.counts, strict=True)
    return TokenUsage(earlier.model, *(min(COUNT_MAX, old + new) for old, new in pairs))
