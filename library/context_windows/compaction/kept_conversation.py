"""Decides which messages the strategy `auto` never evicts, by the structure of the conversation.

An *exchange* runs from a user's request to the model's final answer. It has several requests if the
user, an app or another agent speaks again before that answer. Requests that are not kept here are
quoted by `gap_notes`. docs/design/windows.md gives the reasons.
"""

from collections import defaultdict
from collections.abc import Container, Sequence
from dataclasses import dataclass, field
from itertools import accumulate, islice, takewhile

from context_windows.compaction.gap_notes import NOTE_TOKENS_MIN, longest_quote
from context_windows.compaction.kept_units import TASK_SHARE, KeptUnits
from context_windows.compaction.relied_on import (
    first_reads,
    marked_in_force,
    settings_in_force,
    tool_searches,
)
from context_windows.compaction.shortening import find_steps
from context_windows.compaction.user_requests import (
    OPENING_MAX,
    Turn,
    denied_calls,
    find_turns,
    metadata_text,
    speaker_name,
    typed_texts,
)
from context_windows.messages.parts import MEDIA, OTHER
from context_windows.window.items import SYSTEM_ROLES, Item, window_bytes
from context_windows.window.units import Unit, find_claude_summary

OPEN_REQUESTS_MAX = 4
"""How many of the first requests of an unanswered exchange stay. Some apps add one at each step."""
ANSWER_MESSAGES_MAX = 3
"""Some apps split an answer into several messages. So many of the last ones count as the answer."""
OUTPUT_SHARE = 0.25
"""The fraction of the window that older messages leave for a newest one which must be truncated."""
STEPS_SHARE = 0.35
"""The fraction of the window that the previous exchange leaves for the model's tool calls."""
QUESTION_TOKENS = 80
"""The room for the end of the message to which a kept request replied."""
REPLIES_SHARE = 0.15
"""Maximum fraction of the window for the earlier steps in which a person denied or answered a
call."""
IN_FORCE_SHARE = 0.4
"""Maximum fraction of the window for the messages that an app has marked with `in_force`."""
SYSTEM_SHARE = 0.2
"""Maximum fraction of the window for the system messages after the first request, with the notes
between them."""
DOCUMENT_SHARE = 0.7
"""Maximum fraction of the window for all kept messages, if the newest long request needs more than
`TASK_SHARE`. A chat about one document is of no use without it."""
DOCUMENTS_SHARE = 0.5
"""The same limit for each further long request."""
DOCUMENTS_MAX = 3
"""If a speaker has more long requests than this, and they are most of what the speaker says, they
are ordinary turns. Keeping them would fill the window, and cause a compaction at every turn."""


@dataclass(slots=True)
class Exchange:
    requests: list[Unit] = field(default_factory=list)
    answer: list[Unit] = field(default_factory=list)
    """The messages of the model's final answer, the last one first. Empty while it is at work."""


@dataclass(slots=True)
class KeptConversation(KeptUnits):
    """Marks the messages that `auto` keeps, the most important first, as long as they fit."""

    _free_share: float = 1.0
    """The fraction of the window that neither kept messages nor the notes between them need."""

    def keep_for_auto(self) -> None:
        items, analysis = self.items, self.analysis
        start, _ = find_claude_summary(items) or (0, 0)
        turns = find_turns(items, analysis)
        exchanges = self._exchanges(turns, start)
        for unit in settings_in_force(items, analysis):
            self._take([unit], self._whole_share(unit), TASK_SHARE)
        self._reserve(NOTE_TOKENS_MIN)
        self._keep_if_free(exchanges[-1].requests[-1:])
        self._keep_agents_task(turns, exchanges)
        self._keep_if_free(exchanges[-1].answer)
        self._reserve_newest_step()
        self._keep_open(exchanges[-1])
        if len(exchanges) > 1:
            self._keep_previous(exchanges[-2])
        self._reserve(QUESTION_TOKENS + NOTE_TOKENS_MIN * min(3, len(analysis.whole)))
        self._keep_system_messages(exchanges)
        self.keep_opening()
        self._keep_first(exchanges)
        self._keep_replies(turns)
        self._keep_in_force()
        for units in tool_searches(items, analysis):
            self._keep_steps(units, self._call_ids(units), DOCUMENT_SHARE)
        self.keep_plans()
        self._keep_unquotable(exchanges)
        for unit, call_id in first_reads(items, analysis):
            self._keep_steps([unit], {call_id}, TASK_SHARE)

    def last_exchange(self) -> list[Unit]:
        """Return the newest request, the answer before it and that answer's request, as far as they
        fit beside the floor. If the newest message is an answer, return that and its request."""
        *earlier, last = self._exchanges(find_turns(self.items, self.analysis), 0)
        units = [*last.requests[-1:], *last.answer]
        if not any(unit in self.analysis.newest for unit in units):
            return []
        if earlier and not last.answer:
            units += [*earlier[-1].answer, *earlier[-1].requests[-1:]]
        floor = [unit for unit in self.analysis.units if unit.floor and unit not in units]
        shares = accumulate(
            map(self._whole_share, units), initial=sum(map(self._least_share, floor))
        )
        return [unit for unit, share in zip(units, [*shares][1:], strict=True) if share <= 1]

    def _exchanges(self, turns: Sequence[Turn], start: int) -> list[Exchange]:
        """Return the exchanges from position `start` on, oldest first. There is at least one."""
        exchanges = [Exchange()]
        for turn in turns:
            units = [turn.request, *[step[0] for step in turn.steps]]
            spoken = [unit for unit in units if unit and unit.positions[0] >= start]
            if spoken and exchanges[-1].answer:
                exchanges.append(Exchange())
            if turn.request in spoken and self._is_from_user(spoken[0]):
                exchanges[-1].requests.append(spoken[0])
            responses = filter(self._is_response, reversed(spoken))
            if answer := [*islice(takewhile(self._is_answer, responses), ANSWER_MESSAGES_MAX)]:
                earlier = takewhile(lambda unit: self._first(unit).is_plain, answer[1:])
                exchanges[-1].answer = [answer[0], *earlier]
        return exchanges

    def _keep_if_free(self, units: Sequence[Unit]) -> None:
        """Keep each of these whole if it fits, however much of the window it takes."""
        for unit in units:
            if (share := self._whole_share(unit)) <= self._free_share:
                self._free_share -= share
                self.analysis.keep(unit)
                self.analysis.whole.append(unit)

    def _keep_agents_task(self, turns: Sequence[Turn], exchanges: Sequence[Exchange]) -> None:
        """Without tool calls, a step looks like a final answer, and an app's complaint about it
        like a new request. One long step must not cost such an agent its task for good."""
        has_outputs = any(len(step) > 1 for turn in turns for step in turn.steps)
        if (has_outputs or self.analysis.has_outputs) and not self.analysis.has_calls:
            self._keep_task(exchanges)

    def _keep_task(self, exchanges: Sequence[Exchange]) -> Unit | None:
        """Keep and return the conversation's first request, if need be truncated."""
        first = next((unit for each in exchanges for unit in each.requests), None)
        if first is None or not self._is_first_request(first):
            return None
        if not self._keep_whole(first, [], DOCUMENT_SHARE):
            self._take([first], self._least_share(first), TASK_SHARE, NOTE_TOKENS_MIN)
        return first

    def _reserve_newest_step(self) -> None:
        others = [at for at in self.analysis.units if at.floor and at not in self.analysis.whole]
        least, whole = (sum(map(size, others)) for size in (self._least_share, self._whole_share))
        self._free_share -= max(least, min(whole, OUTPUT_SHARE))

    def _keep_open(self, exchange: Exchange) -> None:
        """Keep the requests that the model is working on, if need be truncated."""
        typed = [unit for unit in exchange.requests[1:] if not self._has_media(unit)]
        distinct = {self._first(unit).parts_json(): unit for unit in typed}.values()
        first = [*exchange.requests[:1], *distinct][:OPEN_REQUESTS_MAX]
        for unit in (*exchange.requests[-1:], *first):
            if unit.floor:
                self.analysis.keep(unit)
            elif not self._keep_whole(unit, [], TASK_SHARE):
                self._take([unit], self._least_share(unit), TASK_SHARE)

    def _keep_previous(self, exchange: Exchange) -> None:
        """Keep the answer to which the user has replied, and its request. They stay whole if they
        fit beside all that has followed, or within the share for the task."""
        later = self.items[exchange.answer[0].positions[-1] + 1 :]
        beside = 1 - (sum([item.tokens for item in later]) + NOTE_TOKENS_MIN) / self.room
        if any(item.has_links() for item in later):
            beside = min(beside, 1 - STEPS_SHARE)
        share_max, before = max(TASK_SHARE, self._task_share + beside), self._task_share
        # Until the model responds, this is the last exchange, and matters more than any note.
        notes = QUESTION_TOKENS if any(item.role == "assistant" for item in later) else 0
        units = [
            *dict.fromkeys((*exchange.answer, *exchange.requests[-1:], *exchange.requests[:1]))
        ]
        free = min(share_max - before, self._free_share - len(units) * notes / self.room)
        # Once the model has read the answer, a long task matters more than all of that answer.
        is_crowded = notes and exchange.requests and sum(map(self._whole_share, units)) > free
        if is_crowded and not self._is_quotable(units[-1]):
            self._keep_whole(units[-1], exchange.answer, DOCUMENT_SHARE)
        for unit in [each for each in units if not each.floor]:
            if self._take([unit], self._whole_share(unit), share_max, notes):
                self.analysis.whole.append(unit)
            elif unit in exchange.answer and not self._keep([unit], TASK_SHARE):
                break
        # It is replaced in the next turn, so it must not use up the share of what stays for long.
        self._task_share = before

    def _keep_system_messages(self, exchanges: Sequence[Exchange]) -> None:
        """Keep the system messages that are not in the pinned prefix: those before the first
        request, and then the newest. None stays without the later ones, which may override it."""
        units = [at for at in self.analysis.units if self._first(at).role in SYSTEM_ROLES]
        # An app's mark says better which of its messages still apply.
        units = [at for at in units if not metadata_text(self._first(at), "in_force")]
        units = [unit for unit in units if not unit.in_prefix]
        first = next((unit for each in exchanges for unit in each.requests), None)
        opening_end = first.positions[0] if first and self._is_first_request(first) else 0
        before = self._task_share
        for unit in [each for each in units if each.positions[0] < opening_end]:
            self._keep_system_message(unit, DOCUMENT_SHARE)
        seen, share_max = set[bytes](), self._task_share + SYSTEM_SHARE
        for unit in reversed([each for each in units if each.positions[0] >= opening_end]):
            if (text := self._first(unit).parts_json()) not in seen:
                seen.add(text)
                share_max -= NOTE_TOKENS_MIN / self.room
                if not self._keep_system_message(unit, share_max):
                    break
        self._task_share = before  # They have a share of their own.

    def _keep_system_message(self, unit: Unit, share_max: float) -> bool:
        """Keep a message whole, or else truncated. Returns whether it stays."""
        if unit.floor:
            return True
        if self._take([unit], self._whole_share(unit), share_max, NOTE_TOKENS_MIN):
            self.analysis.whole.append(unit)
            return True
        return self._keep([unit], share_max)

    def _keep_first(self, exchanges: Sequence[Exchange]) -> None:
        """Keep the conversation's first request with the greeting before it, and its speaker's
        newest request. In a team of agents, that is the task, and the others' outputs follow it."""
        asked = [(unit, each.answer) for each in exchanges for unit in each.requests]
        for request, answer in asked:
            if request in self.analysis.first:  # Without its answer, it would look open.
                self._keep(answer, TASK_SHARE)
        if not asked or not self._is_first_request(asked[0][0]):
            return
        name = speaker_name(self._first(asked[0][0]))
        own = next(each for each in asked[::-1] if speaker_name(self._first(each[0])) == name)
        self._keep_whole(*own, DOCUMENT_SHARE)
        if self._keep_whole(*asked[0], TASK_SHARE) and not exchanges[0].requests:
            self._keep(exchanges[0].answer, TASK_SHARE)

    def _keep_replies(self, turns: Sequence[Turn]) -> None:
        """Keep the steps in which a person denied a call or answered one, newest first. Their words
        came in a result, so they cannot be quoted."""
        requests, share_max = {turn.request for turn in turns}, 0.0
        for unit in reversed(self.analysis.units):
            items = [self.items[at] for at in unit.positions]
            may_have_reply = unit in requests and not items[0].is_plain
            typed = typed_texts(items, reads_authors=False) if may_have_reply else ()
            ids = {each.item.parts[each.part].call_id for each in typed}
            ids.update(*map(denied_calls, items))
            # The newest reply may be the present task, so it has more room.
            if ids and self._keep_steps([unit], ids, share_max or DOCUMENT_SHARE):
                share_max = share_max or min(TASK_SHARE, self._task_share + REPLIES_SHARE)

    def _keep_in_force(self) -> None:
        """Keep whole what the app says still applies, such as an agent's state or a skill."""
        share_max = min(DOCUMENT_SHARE, self._task_share + IN_FORCE_SHARE)
        for unit, call_ids in marked_in_force(self.items, self.analysis):
            if call_ids:
                self._keep_steps([unit], call_ids, share_max)
            elif not unit.in_prefix and unit not in self.analysis.whole:
                share = self._whole_share(unit) - (self._least_share(unit) if unit.floor else 0)
                if self._take([unit], share, share_max, NOTE_TOKENS_MIN):
                    self.analysis.whole.append(unit)

    def _keep_unquotable(self, exchanges: Sequence[Exchange]) -> None:
        """Keep the requests that no quote could replace, such as pasted documents, newest first."""
        by_speaker = defaultdict[str, list[tuple[Unit, list[Unit]]]](list)
        for exchange in reversed(exchanges):
            for unit in reversed(exchange.requests):
                by_speaker[speaker_name(self._first(unit))].append((unit, exchange.answer))
        share_max = DOCUMENT_SHARE
        # In a team of agents, whoever gave the task has been silent the longest.
        for asked in reversed(by_speaker.values()):
            long = [each for each in asked if not self._is_quotable(each[0])]
            for request, answer in long if len(long) <= max(DOCUMENTS_MAX, len(asked) // 2) else ():
                if self._keep_whole(request, answer, share_max):
                    share_max = DOCUMENTS_SHARE

    def _keep_whole(self, request: Unit, answer: list[Unit], share_max: float) -> bool:
        """Keep a request if there is room for all of it, and for its truncated answer."""
        share = sum([self._least_share(unit) for unit in answer if not unit.floor])
        share += 0 if request.floor else self._whole_share(request)
        is_new, notes = not request.floor, QUESTION_TOKENS + NOTE_TOKENS_MIN
        if (is_kept := self._take([request, *answer], share, share_max, notes)) and is_new:
            self.analysis.whole.append(request)
        return is_kept

    def _keep_steps(self, units: list[Unit], call_ids: set[str], share_max: float) -> bool:
        """Keep these steps, and the results of these calls whole."""
        if is_kept := self._keep(units, share_max, call_ids):
            self.analysis.whole_calls.update(call_ids)
        return is_kept

    def _keep(self, units: list[Unit], share_max: float, whole_calls: Container[str] = ()) -> bool:
        # A unit that is kept already costs only what its whole results add.
        share = sum([self._least_share(unit, whole_calls) for unit in units])
        share -= sum([self._least_share(unit) for unit in units if unit.floor])
        return self._take(units, share, share_max, NOTE_TOKENS_MIN)

    def _take(self, units: list[Unit], share: float, share_max: float, notes: int = 0) -> bool:
        """Keep units that take this share of the window, unless all kept messages would then exceed
        `share_max`. `notes` are the tokens for the gaps around them. Returns whether they are
        kept."""
        if share > 0:
            if self._task_share + share > share_max or share + notes / self.room > self._free_share:
                return False
            self._task_share += share
            self._free_share -= share
            self._reserve(notes)
        for unit in units:
            self.analysis.keep(unit)
        return True

    def _reserve(self, notes_tokens: int) -> None:
        self.analysis.notes_tokens_min += notes_tokens
        self._free_share -= notes_tokens / self.room

    def _least_share(self, unit: Unit, whole_calls: Container[str] = ()) -> float:
        truncated = KeptUnits._least_share(self, unit, whole_calls)
        return min(truncated, self._whole_share(unit, whole_calls))

    def _whole_share(self, unit: Unit, whole_calls: Container[str] = ()) -> float:
        """Return the fraction of the window that a unit takes without any truncation. A message
        with several steps is measured without those that it can drop."""
        tokens = 0 if unit.in_prefix else unit.tokens
        if tokens and (steps := find_steps(self.items, unit.positions, whole_calls)):
            tokens -= self.items[steps.position].tokens - steps.other_tokens(self.items)
        size = window_bytes([self.items[position] for position in unit.positions])
        return max(tokens / self.room, len(unit.positions) / self.items_max, size / self.bytes_max)

    def _is_quotable(self, request: Unit) -> bool:
        item = self._first(request)
        typed = [*typed_texts([item])]
        tokens = sum([min(item.parts[each.part].tokens, len(each.text.encode())) for each in typed])
        return tokens <= longest_quote(self.room) and all(each.is_quotable for each in typed)

    def _is_first_request(self, oldest: Unit) -> bool:
        """Whether the window's oldest request is also the conversation's first."""
        seq, gaps = self._first(oldest).seq, self.analysis.gaps
        return seq <= OPENING_MAX and not (gaps and gaps[0] < seq)

    def _is_from_user(self, unit: Unit) -> bool:
        item = self._first(unit)
        return item.role == "user" or metadata_text(item, "written_by") == "user"

    def _is_response(self, unit: Unit) -> bool:
        """Whether the model wrote this. A change of settings may have its role too."""
        item = self._first(unit)
        is_models = item.role == "assistant" and not self._is_from_user(unit)
        return is_models and any(info.kind != OTHER for info in item.parts)

    def _is_answer(self, unit: Unit) -> bool:
        last = self.items[unit.positions[-1]]
        return last.role == "assistant" and last.is_answer()

    def _has_media(self, unit: Unit) -> bool:
        return any(info.kind == MEDIA for info in self._first(unit).parts)

    def _call_ids(self, units: Sequence[Unit]) -> set[str]:
        return {id for unit in units for at in unit.positions for id in self.items[at].call_ids()}

    def _first(self, unit: Unit) -> Item:
        return self.items[unit.positions[0]]
