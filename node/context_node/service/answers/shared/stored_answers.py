"""Finds a question's answer in the history.

Only the newest turn has a record. A repeat of any older question gets what the messages themselves
say, so this also works for imported chats.
"""

from collections.abc import AsyncGenerator, Sequence
from contextlib import aclosing, suppress
from dataclasses import dataclass

import msgspec
from msgspec.structs import replace

from context_node.cluster.replication.command_needs import id_rows
from context_node.service.answers.content import senders
from context_node.service.answers.content.answer_search import MESSAGES_MAX, Answer, Search
from context_node.service.answers.content.calls import result_ids, tool_calls
from context_node.service.answers.content.marks import with_marks
from context_node.service.answers.content.messages import Stored
from context_node.service.answers.shared.context_ref import ContextRef
from context_node.service.answers.shared.copies import Copier
from context_node.service.answers.shared.orphans import uncertain_tools
from context_node.service.history import HistoryReader, with_patches
from context_node.service.lookups import find_seq, pause
from context_node.service.older_data import messages as older
from context_node.service.origins import find_copies, find_named
from context_node.service.tool_rules import is_among
from context_node.state.api.errors import IdempotencyConflict, MessageNotFound
from context_node.state.api.requests import MessageName
from context_node.state.api.turns import ToolCall
from context_node.state.apply.checks import conflict
from context_node.state.shard.branches import Branch
from context_node.state.shard.erasures import erased_seqs
from context_node.state.shard.shard_state import not_found
from context_node.state.shard.turns import WAITING_MAX, Caller, Question, Turn, batches_of
from context_node.state.window.stored_items import recent_info
from context_windows.formats.rules.request_rules import tool_name
from context_windows.messages.audience import is_for_page
from context_windows.preparation.new_messages import NewMessage
from context_windows.window.ranges import Range

READ_MESSAGES, READ_BYTES = 16, 1 << 20
"""How much of the history is read at a time. Most answers directly follow their question."""

VARIANTS_MAX = 16
"""How many of a question's newest answers are searched, as for a repeated regeneration."""


@dataclass(frozen=True, slots=True)
class StoredAnswers:
    """Reads one context's history. The methods raise `ContextNotFound` after its purge."""

    histories: HistoryReader
    ref: ContextRef

    async def message(self, seq: int) -> Stored:
        return (await self._read([(seq, seq)]))[0]

    async def within(self, ranges: list[Range]) -> list[Stored]:
        return [each async for each in self._after(Branch(ranges), 0)]

    def each_in(self, ranges: Branch) -> AsyncGenerator[Stored]:
        return self._after(ranges, 0)

    def after(self, seq: int) -> AsyncGenerator[Stored]:
        """Yield the messages after `seq`, on the active branch if that has it, and otherwise on the
        newest that has."""
        return self._after(self._branch_through(seq), seq)

    async def before(self, seq: int) -> AsyncGenerator[Stored]:
        """Yield the messages that lead to message `seq`, the newest first."""
        branch = self.ref.meta.tree.branch(seq)
        while ranges := branch.before(seq, READ_MESSAGES):
            for message in await self._read(ranges, descending=True):
                seq = message.seq
                yield message
            await pause(self.ref.replica)

    async def copies(self, seq: int) -> list[int]:
        """Return the seqs of a message, its origins and all their copies."""
        return await find_copies(self.histories, self.ref.replica, self.ref.context, seq)

    async def named(self, name: str) -> list[int]:
        """The same for an id. There are none if the context has no such message."""
        return await find_named(self.histories, self.ref.replica, self.ref.context, name)

    async def stored_name(self, id: str) -> MessageName | None:
        """Return the name under which a question is stored, if it is. A fork may have only a
        copy."""
        if not (ref := self.ref).exists:
            return None
        if id_rows(ref.context, [id], ref.replica.store):
            return id
        return next(iter(await self.named(id)), None) if ref.meta.tree.omitted else None

    async def steps(self, first: int, last: int) -> list[Stored]:
        """Return the finished messages of turns from `first` to `last`, on the branch of `last`."""
        branch = Branch(self.ref.meta.tree.branch(last).between(first, last))
        found = [each async for each in self._after(branch, first - 1)]
        steps = [each for each in found if each.marks.turn and not each.is_erased]
        return [each for each in steps if not each.marks.is_unfinished]

    async def calls(self, turn: Turn) -> list[ToolCall]:
        """Return the tool calls of a turn that have no result yet, in the model's order."""
        found: dict[str, ToolCall] = {}
        seq = turn.last_seq
        while len(found) < len(set(turn.calls)) and seq > turn.first.seq:
            for call in tool_calls((await self.message(seq)).parts):
                if call.id in turn.calls:
                    found.setdefault(call.id, call)
            seq = self.ref.meta.tree.parent(seq)
        waiting = [found[id] for id in turn.calls if id in found]
        return [replace(call, approved=call.id in turn.approved) for call in waiting]

    async def results_after(self, seq: int) -> list[NewMessage]:
        """Return the results of the tools that were running when the question `seq` arrived."""
        meta, copier, results = self.ref.meta, Copier(self.ref), []
        async with aclosing(self._after(meta.branch, seq)) as messages:
            async for message in messages:
                had_content = message.has_content or message.is_erased
                if (message.role == "assistant" and had_content) or seq not in meta.branch:
                    break
                if result_ids(message.parts) and meta.is_visible(message.seq):
                    results.append(with_marks(copier.copy(message), {}))
        return results

    async def is_hidden_or_erased(self, seq: int) -> bool:
        """Whether the question that message `seq` answers is hidden, or it or a step is erased."""
        asked, meta = (await self.question(seq)).seq, self.ref.meta
        branch, erased = meta.tree.branch(seq), erased_seqs(meta.history.erasures)
        return self.ref.is_hidden(asked) or any(asked <= each and each in branch for each in erased)

    async def unread_questions(self, steers: bool) -> list[int]:
        """Return the questions that the running turn's model must not read, in order: those that
        wait, those that were appended after its draft, and the later ones of other people. Unless
        its writer `steers`, it reads no later question at all."""
        meta, turn = self.ref.meta, self.ref.turn
        unread, branch = {each.seq for each in turn.waiting}, self._branch_through(turn.tip_seq)
        for seq, _ in meta.history.questions:
            if seq <= turn.last.seq or seq not in branch or seq in unread:
                continue
            # The answer will stand before the first unread question, and so before all later ones.
            is_behind = 0 < turn.draft_seq < seq or any(each < seq for each in unread)
            if not steers or is_behind or await self._is_foreign(seq, turn.last.seq):
                unread.add(seq)
        return sorted(unread)

    async def joining(self, steers: bool) -> Sequence[Question]:
        """Return the waiting questions that the running turn may answer too, once they have passed
        its guard. Its settings must be in force."""
        ref, turn = self.ref, self.ref.turn
        waiting = [each for each in turn.waiting if steers or each.seq <= turn.joins_seq]
        if not waiting:
            return ()
        asked = await self.message(turn.last.seq)
        if asked.is_cue:  # A person's question gets an answer of its own.
            return ()
        key = senders.batch_key(ref.context, asked.sender, "guard" in turn.checks, turn.bill)
        if not (waiting := waiting[: senders.joining([*map(senders.joinable, waiting)], key)]):
            return ()
        # Somebody else's question may stand in between, although it no longer waits.
        last_seq = waiting[-1].seq
        between = Branch(ref.meta.visible(last_seq).between(asked.seq + 1, last_seq))
        async with aclosing(self._after(between, asked.seq)) as messages:
            async for message in messages:
                if message.is_question and _is_foreign(message, asked):
                    return [question for question in waiting if question.seq < message.seq]
        return waiting

    async def _is_foreign(self, seq: int, question_seq: int) -> bool:
        return _is_foreign(await self.message(seq), await self.message(question_seq))

    async def question(self, name: MessageName) -> Stored:
        """Return the question with this seq or id, or else the one that this message answers.
        Raises `MessageNotFound`."""
        replica, context = self.ref.replica, self.ref.context
        message = await self.message(find_seq(replica, context, name))
        if not message.is_question and (id := message.marks.question_id):
            with suppress(MessageNotFound):  # Other questions may stand between the two.
                message = await self.message(find_seq(replica, context, id))
        while not message.is_question:
            if not (parent := context.meta.tree.parent(message.seq)):
                raise MessageNotFound(f"The message {name} follows no question of a user.")
            message = await self.message(parent)
        if isinstance(name, str) or message.seq == name:
            return await self._on_page(message)
        return message

    async def _on_page(self, question: Stored) -> Stored:
        """Return the copy of a question that a regeneration has made, if that has replaced it."""
        ref = self.ref
        if question.seq not in ref.meta.branch:
            for seq in await self.copies(question.seq):
                if seq in ref.meta.branch:
                    return await self.message(seq)
        return question

    async def added_behind(self, answer: Answer, seq: int) -> list[Stored] | None:
        """Return the messages that were added to the active branch since the message `seq` of
        `answer`. None if that is not the newest answer there: all later messages belong to it."""
        name, added, turn = answer.newest.marks.turn, list[Stored](), self.ref.newest
        if answer.newest.is_erased:  # A tombstone from before 0.7 names no turn.
            name = answer.first.id
        if name is None or seq not in self.ref.meta.branch:
            return None
        has_waiting = bool(turn and (turn.waiting or turn.dropped))
        skipped = [name]
        if turn is not None and turn.dropped and turn.first.id == name:
            # They wait again, so their endings stay behind.
            skipped += [batch[0].id for batch in batches_of(turn.dropped)]
        async with aclosing(self._after(self.ref.meta.branch, seq)) as messages:
            async for message in messages:
                if message.marks.turn in skipped or message.is_erased:
                    continue
                follows_question = any(each.is_question for each in added)
                is_aside = bool(await self.aside_question(message))
                is_said = message.role == "assistant" and not (is_aside or message.is_hidden)
                # An answer that has gone on behind a reply of the staff is still the newest.
                is_answer = is_said and follows_question and message.seq > answer.newest.seq
                # A question that was stopped before its first word must not hide one that waits.
                is_passed = has_waiting and message.is_bare_stop
                if not is_passed and (is_answer or message.marks.turn is not None):
                    return None
                added.append(message)
                if len(added) > WAITING_MAX:
                    raise conflict(
                        self.ref.context,
                        f"More than {WAITING_MAX} messages were added behind this answer, and"
                        " would leave the page. Ask the question again, with a new id.",
                    )
        return added

    async def in_window_order(
        self, added: Sequence[Stored], question_seq: int
    ) -> tuple[list[Stored], list[Stored]]:
        """Split messages that were added after a question into those that the window shows before
        it, and the others. Both lists have the window's order."""
        # An aside has the position of the message that it precedes, and comes first.
        positions = {each.seq: await self.aside_question(each) or each.seq for each in added}
        positions |= {each.seq: question_seq for each in added if each.is_kept}
        ordered = sorted(added, key=lambda each: (positions[each.seq], each.is_question))
        before = [each for each in ordered if positions[each.seq] <= question_seq]
        return before, ordered[len(before) :]

    async def askers_after(self, seq: int) -> AsyncGenerator[Stored]:
        """Yield the questions of the active branch that stand, or are answered, after `seq`."""
        known: set[str | None] = {None}
        async with aclosing(self._after(self.ref.meta.branch, seq)) as messages:
            async for message in messages:
                if message.is_question and is_for_page(message.fields) and not message.is_erased:
                    known.add(message.id)
                    yield message
                elif message.marks.turn not in known and not message.is_erased:
                    known.add(message.marks.turn)
                    yield await self.question(message.seq)

    async def is_inside_earlier_answer(self, answer: Answer) -> bool:
        """Whether `answer` only says that its question was stopped while it waited, and the turn
        that it waited for has gone on behind it."""
        ref, seq = self.ref, answer.start_seq
        if seq not in ref.meta.branch or not answer.messages[0].is_bare_stop:
            return False
        async with aclosing(self._after(ref.meta.branch, seq)) as messages:
            async for message in messages:
                name = message.marks.turn
                if name is not None and not (message.is_bare_stop or message.is_erased):
                    asked = await self.named(name)
                    return any(
                        each < answer.first.seq and each in ref.meta.branch for each in asked
                    )
        return False

    async def is_safe_for(self, caller: Caller) -> bool:
        """Whether the newest turn may go on with nobody watching: each call of unknown outcome
        that the model would read is one of the caller's safe tools."""
        turn = self.ref.turn
        messages = await self._since_last_answer(turn.tip_seq)
        safe = {tool_name(name) for name in caller.safe_tools}
        return all(is_among(name, safe) for name in uncertain_tools(messages, turn))

    async def _since_last_answer(self, seq: int) -> list[Stored]:
        """Return the messages up to `seq` that follow the last answer that has ended by itself or
        by a stop. There are at most `MESSAGES_MAX`."""
        branch, found = self.ref.meta.tree.branch(seq), list[Stored]()
        while len(found) < MESSAGES_MAX and (ranges := branch.before(seq + 1, READ_MESSAGES)):
            for message in await self._read(ranges, descending=True):
                if message.marks.ending in ("completed", "length", "stopped"):
                    return found[::-1]
                found.append(message)
                seq = message.seq - 1
        return found[::-1]

    async def end_of(self, first: Stored) -> int:
        """Return the last of the messages that a page shows as one with `first`."""
        end_seq, own = first.seq, first.marks.key
        if first.role != "assistant":
            return end_seq
        async with aclosing(self.after(end_seq)) as messages:
            async for message in messages:
                other = None if message.is_erased else message.marks.key
                if other == own and not message.is_question:
                    end_seq = message.seq
                elif other or not own:  # Only a turn's answer goes on after a question.
                    break
        return end_seq

    async def first_said_after(self, seq: int) -> int | None:
        """Return the active branch's first question or answer after message `seq`, if any."""
        async with aclosing(self._after(self.ref.meta.branch, seq)) as messages:
            async for message in messages:
                if message.role in ("user", "assistant") and is_for_page(message.fields):
                    return message.seq
        return None

    def _branch_through(self, seq: int) -> Branch:
        """Return the active branch if it has message `seq`, and otherwise the newest that has."""
        meta = self.ref.meta
        if seq in meta.branch:
            return meta.branch
        return meta.tree.branch(meta.tree.newest_leaf(seq, meta.last_seq))

    async def previous_answer(self, seq: int) -> int:
        """If message `seq` is an empty answer that ends the chat, return the end of a branch that
        has an earlier answer in its place. Otherwise return 0."""
        meta = self.ref.meta
        siblings = meta.tree.siblings([seq]).get(seq, []) if seq in meta.branch else []
        if not siblings or self.ref.turn.waiting or not (await self.message(seq)).is_empty_answer:
            return 0
        # The earlier answer's branch must have each later message too, or a copy of it.
        needed = []
        async with aclosing(self._after(meta.branch, seq)) as later:
            async for message in later:
                if (copies := await self.copies(message.seq))[0] == message.seq:
                    return 0
                needed.append(copies)
        # The branch that the user has left last comes first. It need not have the newest answer.
        ends = [*siblings, *[head for head, _ in meta.tree.left]][-VARIANTS_MAX:]
        for end in reversed(ends):
            branch = meta.tree.branch(end)
            other = next((each for each in siblings if each in branch), None)
            has_later = all(any(each in branch for each in copies) for copies in needed)
            if other and has_later and not (await self.message(other)).is_empty_answer:
                return end
        return 0

    async def check_repeat(self, seq: int, sent: NewMessage) -> None:
        """Raise `IdempotencyConflict` if `sent` has the id of the stored message `seq`, but
        other content. Metadata may differ, as a webhook's event id does at each delivery."""
        stored = await self.message(seq)
        own = _content(stored.role, stored.parts, stored.file_key)
        if not stored.is_erased and own != _content(sent.role, sent.parts, sent.file_key):
            raise IdempotencyConflict(
                "This id was used before for other content; nothing was stored. To edit a"
                " question, send it with a new id and `replaces`.",
                ids=[sent.id],
                seqs=[seq],
                seq=seq,
            )

    async def answer(self, question: Stored, through: int) -> Answer:
        """Return the answer to a question, on the active branch if that has the message `through`,
        and otherwise on the newest branch that has it."""
        branch = self._branch_through(through)
        answer = await self._search(question, branch)
        if answer.messages and older.may_be_of_any_answer(answer.messages[0].fields):
            later = await self._search(question, branch, skips_tombstones=True)
            is_named = bool(later.messages) and later.messages[0].marks.turn is not None
            if is_named and later.first.seq <= question.seq:
                return later
        return answer

    async def answer_left_behind(self, question: Stored) -> Answer | None:
        """Return the newest answer that a question has on another branch. A question that has
        waited stands before earlier answers, so their regeneration keeps it without its own."""
        meta, tree = self.ref.meta, self.ref.meta.tree
        ends = [*[first - 1 for first, _ in tree.parents[-VARIANTS_MAX:]], meta.last_seq]
        for end in reversed(ends):
            if end not in meta.branch and not tree.omits(end) and question.seq in tree.branch(end):
                answer = await self.answer(question, end)
                if answer.messages:
                    return answer
        return None

    async def _search(
        self, question: Stored, branch: Branch, *, skips_tombstones: bool = False
    ) -> Answer:
        asked = Question(question.seq, question.name)
        search = Search(question, Answer(asked, asked), {asked.id: asked})
        async with aclosing(self._after(branch, asked.seq)) as messages:
            async for message in messages:
                is_first = not search.answer.messages
                if is_first and skips_tombstones and older.may_be_of_any_answer(message.fields):
                    continue
                if is_first and 0 < await self.aside_question(message) <= asked.seq:
                    continue
                search.note(message)
                if search.answer.ending:
                    break
                if not (search.answer.messages or search.answer.is_superseded):
                    search.answer.is_superseded = await self._has_passed(message, asked.seq)
        return search.answer

    async def _has_passed(self, message: Stored, question_seq: int) -> bool:
        """Whether the window shows a step of another turn after a question, as it does if that
        turn's model has read the question. A new answer could not follow the question then."""
        is_step = message.role == "assistant" and message.marks.turn is not None
        if not (is_step and message.has_content) or message.is_hidden:
            return False
        return not 0 < await self._precedes(message) <= question_seq

    async def aside_question(self, message: Stored) -> int:
        """Return the seq before which the window shows a message without a turn, or 0. Such a
        message, like a reminder that was appended while the question waited, is not its answer."""
        if message.role != "assistant" or message.marks.turn is not None:
            return 0
        return await self._precedes(message)

    async def _precedes(self, message: Stored) -> int:
        ranges = [(message.seq, message.seq)]
        rows = await self.histories.stored_messages(self.ref.replica, self.ref.context, ranges)
        return max([recent_info(row.info).precedes for row in rows], default=0)

    async def regenerated(self, answer: Answer, name: str) -> int:
        """Return the newest variant of an answer that was regenerated under this name, or 0."""
        # The start of an answer moves when a question joins it, so earlier variants begin before.
        seqs = [each.seq for each in answer.messages if each.seq < answer.start_seq]
        siblings = self.ref.meta.tree.siblings([*seqs, answer.start_seq])
        variants = [each for seq in seqs for each in siblings.get(seq, ())]
        variants += siblings.get(answer.start_seq, [answer.start_seq])
        for variant in reversed(variants[-VARIANTS_MAX:]):
            if (await self.message(variant)).marks.regenerate == name:
                return variant
        return 0

    async def regenerated_elsewhere(self, question: Stored, name: str) -> int:
        """The same for a variant that is no sibling of the answer on the page, as after an edit of
        a later question that it has answered too. Each variant begins a branch."""
        tree = self.ref.meta.tree
        starts = [seq for seq, _ in tree.parents[-VARIANTS_MAX:] if seq > question.seq]
        for seq in reversed(starts):
            is_named = (await self.message(seq)).marks.regenerate == name
            if is_named and question.seq in tree.branch(seq):
                answer = await self.answer(question, seq)
                if any(step.seq == seq for step in answer.messages):
                    return seq
        return 0

    async def _after(self, branch: Branch, seq: int) -> AsyncGenerator[Stored]:
        while ranges := branch.after(seq, READ_MESSAGES):
            for message in await self._read(ranges):
                seq = message.seq
                yield message
            if seq < branch.head:
                await pause(self.ref.replica)

    async def _read(self, ranges: list[Range], descending: bool = False) -> list[Stored]:
        replica, context = self.ref.replica, self.ref.context
        rows = await self.histories.read(
            replica, context, ranges, descending=descending, bytes_max=READ_BYTES
        )
        if not rows:
            raise not_found(context.id)
        return [Stored.decode(body) for _, body in with_patches(replica, context, rows)]


def _is_foreign(message: Stored, question: Stored) -> bool:
    is_said = message.marks.turn is None and not (message.is_hidden or message.is_erased)
    return is_said and senders.is_foreign(message, question)


def _content(role: str, parts: object, file_key: str) -> bytes:
    # Each request marks the stubs of its files with a key of its own.
    return msgspec.json.encode([role, parts], order="sorted").replace(file_key.encode(), b"")
