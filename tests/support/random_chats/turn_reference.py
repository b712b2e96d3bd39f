"""The rules of turns (H10), as users and workers can observe them."""

from collections import Counter

from support.random_chats.rounds import Origin, Question, Round, Writer
from support.random_chats.rules import require
from support.random_chats.snapshots import (
    FINAL,
    Snapshot,
    id_of,
    of_kind,
    words_in_window,
    words_of,
)


class TurnReference:
    """Checks one chat. With `has_faults`, leaders may die at any time."""

    def __init__(self, has_faults: bool, questions: dict[str, Question]) -> None:
        self.now = Snapshot()
        self.round = Round()
        self.origins: dict[str, Origin] = {}
        self.has_strays = False
        """Whether a request without a response may still arrive."""
        self._has_faults, self._questions = has_faults, questions
        self._unread: set[str] = set()
        """The questions that a model may have missed, because they were hidden or left out."""
        self._writers: list[Writer] = []
        self._erased: set[str] = set()
        self._stored: set[str] = set()
        """Every word that the chat has had."""
        self._exempt: set[str] = set()
        """The questions that need no ending: their user has left them behind while they waited."""
        self._regenerations: dict[str, int] = {}
        """By name, the chat's last seq when each regeneration first got its turn."""
        self.copied = 0
        """How many messages a fork has copied, without their workers."""
        self._cleared = 0
        """The last seq of a clear. On other branches, not every cleared message says `hidden`."""

    def fork(self, copy: Snapshot) -> TurnReference:
        forked = TurnReference(self._has_faults, self._questions)
        forked.now, forked.origins, forked.copied = copy, self.origins, len(copy.messages)
        forked._erased, forked._cleared = set(self._erased), min(self._cleared, forked.copied)
        forked._stored = self._stored | {word for each in copy.messages for word in each.words}
        forked._unread, forked._exempt = self._unread, set(of_kind(words_of(copy.messages), "q"))
        return forked

    def note_erased(self, words: set[str]) -> None:
        """An erasure in another chat has reached this one."""
        self._erased |= words

    def check(self, new: Snapshot) -> None:
        """End the round. Raises `Broken`."""
        old, self.now = self.now, new
        self.has_strays |= self.round.is_unsure
        self._writers += self.round.begun
        if self.round.purges:
            require(not new.messages, "ERASED", "a purged chat has messages")
            self._erased.update(word for each in old.messages for word in each.words)
            for writer in self._writers:
                writer.fence, writer.may_be_stopped, writer.is_interrupted = 0, True, True
            self._writers, self.copied, self._cleared = [], 0, 0
        else:
            self._note_unread(old, new)
            self._check_page(old, new)
            self._check_messages(old, new)
            self._check_responses(old, new)
            for writer, seq, window in self.round.windows:
                if window not in self.round.partial:
                    self._check_window(old, writer, seq, of_kind(words_in_window(window), "qacr"))
            self._note_removals(old, new)
            self._note_fences(old, new)
            for writer in self.round.begun:
                self._regenerations.setdefault(writer.regeneration, len(new.messages))
        self.round = Round()

    def check_end(self) -> None:
        """No worker is left and nothing is unfinished, so each turn must have had its ending."""
        now = self.now
        endings = [now.path(each.seq) for each in now.messages if each.ending or each.is_erased]
        for writer in self._writers:
            own = now.messages[writer.seq - 1]
            has_ended = any(
                own in path and (path[-1].is_erased or path[-1].turn == own.turn)
                for path in endings
            )
            require(has_ended or writer.is_interrupted, "ENDING", f"{writer.token} has no ending")
        for each in now.messages[self.copied :]:
            for question in set(of_kind(each.words, "q")) - self._exempt:
                copies = [now.messages[seq - 1] for seq in now.seqs_of(question)]
                has_ended = any(copy in path for path in endings for copy in copies)
                require(has_ended or each.is_hidden, "ENDING", f"{question} has no ending")

    def _note_unread(self, old: Snapshot, new: Snapshot) -> None:
        for each in (*old.messages, *new.messages):
            if each.question and (
                each.is_hidden or each.seq <= self._cleared or self.round.partial
            ):
                self._unread.add(each.question)

    def _check_page(self, old: Snapshot, new: Snapshot) -> None:
        """Every question and note stays on the page, unless its user has removed it."""
        sent, kept = self.round, old.added
        for question in sent.asked:
            require(new.seqs_of(question) or sent.erased, "PAGE", f"{question} is not stored")
        if sent.switches or self._may_stay_on_a_visit(old):
            return
        for question in sent.edited:
            kept = {word: seq for word, seq in kept.items() if seq < old.questions.get(question, 0)}
        # A concurrent request may give the questions that wait an answer or an ending of their own.
        has_stops = sent.has_stops or sent.withdraws
        is_only_change = len(sent.regenerated) == 1 and len(sent.begun) <= 1 and not has_stops
        for question, name in sent.regenerated:
            is_first = name not in self._regenerations
            if is_first and is_only_change and _has_newest_answer(old, question):
                continue
            last = self._last_question(old, question)
            # A repeat spares what came later. An erased answer no longer has its name, however.
            has_erased = any(each.is_erased for each in old.messages)
            known = len(old.messages) if has_erased else self._regenerations.get(name, 10**9)
            kept = {word: seq for word, seq in kept.items() if not last < seq <= known}
        # An erasure also takes the copies that a regeneration has made.
        erased = {word for seq in sent.erased for word in old.messages[seq - 1].words}
        expected = kept.keys() - erased
        if len(sent.edited) + len(sent.regenerated) == 0 or len(sent.asked + sent.regenerated) == 1:
            expected.update(sent.asked)
        if not (sent.edited or sent.regenerated):
            expected.update(self._steps_to_keep(old))
            # While the node visits the branch of a turn, a plain append goes there.
            if any(each.seq == old.turn_seq for each in old.page):
                expected.update(sent.noted)
        lost = sorted(expected - {word for each in new.page for word in each.words})
        require(not lost, "PAGE", f"{lost} left the page")

    def _steps_to_keep(self, old: Snapshot) -> list[str]:
        """Return the calls on the page that may have had an effect. If a retry left one behind, the
        model would make it again."""
        if self.round.erased:
            return []
        parts = [part for each in old.page for part in each.tool_parts]
        return [
            at.call for at in parts if at.call and at.result not in ("", "cancelled", "not run")
        ]

    def _may_stay_on_a_visit(self, old: Snapshot) -> bool:
        """A leader that dies while it writes to another branch leaves that branch on display."""
        if not self._has_faults:
            return False
        is_open = old.state in ("running", "waiting", "paused")
        return is_open and old.head != len(old.messages)

    def _last_question(self, old: Snapshot, question: str) -> int:
        """Return the seq of the last question that was answered together with this one."""
        if (seq := old.questions.get(question)) is None:
            return 0
        answer = next((each for each in old.page if each.seq > seq and each.ending), None)
        earlier = [id_of(word) for word, at in old.questions.items() if at <= seq]
        if answer is None or answer.turn not in earlier or not answer.words:
            return seq
        read = self.origins[answer.words[0]].read
        # A model may have read a question that then got a turn of its own.
        later_turns = {each.turn for each in old.page if each.seq > answer.seq} - {answer.turn}
        read = frozenset(word for word in read if id_of(word) not in later_turns)
        together = [at for word, at in old.questions.items() if word in read and at < answer.seq]
        return max(together) if question in read else seq

    def _check_messages(self, old: Snapshot, new: Snapshot) -> None:
        for before, after in zip(old.messages, new.messages, strict=False):
            if before.ending and not after.is_erased:
                require(after.ending == before.ending, "ENDING", f"{after.seq} has another ending")
                # A UI message gets the results of tools that were running.
                is_same = of_kind(after.words, "ac") == of_kind(before.words, "ac")
                is_same |= before.ending == "stopped"
                require(is_same, "FENCE", f"{after.seq} has changed after its ending")
            require(after.is_erased or not before.is_erased, "ERASED", f"{after.seq} is back")
        for each in new.messages:
            if each in old.messages[each.seq - 1 : each.seq]:
                continue
            earlier = new.path(each.parent)
            ended = [at.seq for at in earlier if at.ending and at.turn and at.turn == each.turn]
            hidden = " and a hidden question" * any(at.question and at.is_hidden for at in earlier)
            sentence = f"{each.seq} follows the ending {ended} of its turn{hidden}"
            require(not ended, "ENDING", sentence)
            own = [at for at in (*earlier, each) if not at.is_kept]
            said = Counter(word for at in own for word in at.words)
            for word in each.words:
                require(said[word] <= 1, "ONCE", f"{word} is on a branch twice")
                require(word not in self._erased, "ERASED", f"{word} is back")
                origin = self.origins.get(word)
                # An edit or a retry may copy a word that was handed in.
                if origin is not None and origin.is_late and word not in self._stored:
                    # Only a tool that was running may still put its result in its own place.
                    # After a clear or an erasure, that place is made later.
                    has_place = (
                        each.seq <= (origin.writer.fence or 0) or origin.writer.is_interrupted
                    )
                    is_handed_in = word[1] == "r" and has_place
                    require(
                        is_handed_in or each.is_kept,
                        "FENCE",
                        f"{word} came after its turn was over",
                    )
            self._stored.update(each.words)

    def _check_responses(self, old: Snapshot, new: Snapshot) -> None:
        sent = self.round
        for word, ending in sent.stored:
            found = [new.messages[seq - 1] for seq in new.seqs_of(word)]
            # `CallTurnReference` knows whether a result's call was erased.
            may_be_dropped = sent.erased or (word[1] == "r" and new.has_tombstones)
            require(found or may_be_dropped, "ONCE", f"{word} was acknowledged, but is not stored")
            has_ending = not (found and ending) or found[-1].ending == ending
            require(has_ending, "ENDING", f"{word} is not stored as {ending}")
        for question, words in sent.answered:
            has_read = all(question in self.origins[word].read for word in of_kind(words, "a"))
            is_gone = question in self._erased or any(each.is_erased for each in new.messages)
            require(
                has_read or is_gone or question in self._unread,
                "WINDOW",
                f"{words} is no answer to {question}",
            )
        if not (sent.switches or sent.regenerated or self._may_stay_on_a_visit(old)):
            for question in sent.retried:
                final = [
                    each.seq
                    for each in old.page
                    if each.ending in FINAL and each.turn == id_of(question)
                ]
                require(not final, "ENDING", f"{question} is answered again after {final}")

    def _check_window(self, old: Snapshot, writer: Writer, seq: int, words: list[str]) -> None:
        """A model reads its own branch in order, ending in a question or a tool step."""
        new, about = self.now, f"the window {words} of {writer.token}"
        kept = words_of(each for each in new.messages if each.is_kept)
        hidden = words_of(each for each in old.messages if each.is_hidden) - kept
        # A clear may end between a message and the copy that a regeneration has just made of it.
        hidden -= words_of(at for at in old.messages if "copy_of" in at.stored and not at.is_hidden)
        gone = (self._erased | hidden).intersection(of_kind(words, "qar"))
        require(not gone, "ERASED", f"{about} has {sorted(gone)}")
        if self.round.cleared or self.round.erased or self.round.hidden:
            return
        require(words and words[-1][1] in "qcr", "WINDOW", f"{about} ends in an answer")
        path = [each for each in new.path(seq) if not each.is_hidden and each.seq > self._cleared]
        asked = of_kind([word for each in path for word in each.words], "q")
        stored = {word for each in path for word in each.words}
        # A takeover's draft may stand before the questions that wait, for the next turn to answer.
        while writer.has_taken_over and asked and asked[-1] not in (*words, writer.question):
            asked.pop()
        asked = self._without_waiting(asked, writer)
        needed = {*asked, *stored.intersection(writer.results)}
        require(needed <= {*words}, "WINDOW", f"{about} lacks {sorted(needed - {*words})}")
        require(
            writer.question in words or writer.is_interrupted, "WINDOW", f"{about} has no question"
        )
        for position, word in enumerate(words):
            # If its call was erased, a result goes to an earlier call with the same id.
            is_stray = word[1] == "r" and self.origins[word].writer.is_interrupted
            if word[1] != "q" and not (is_stray or word in kept):
                early = self.origins[word].causes.intersection(words[position:]) - kept
                require(not early, "WINDOW", f"{about} has {word} before {sorted(early)}")
            if word[1] == "q":
                is_own = any(new.messages[seq - 1] in new.path(at) for at in new.seqs_of(word))
                require(is_own or word in stored, "WINDOW", f"{about} has {word} of another branch")
            elif word[1] == "a":
                unread = set(of_kind(words[:position], "q")) - self.origins[word].read
                unread -= self._unread
                require(not unread, "WINDOW", f"{about} has {word} after {sorted(unread)}")

    def _without_waiting(self, asked: list[str], writer: Writer) -> list[str]:
        """Leave out the later questions from the first on that needs a turn of its own."""
        own = self._questions[writer.question]
        start = asked.index(writer.question) + 1 if writer.question in asked else len(asked)
        for position in range(start, len(asked)):
            may_join = writer.steers and own.may_share(self._questions[asked[position]])
            if not may_join or asked[position] in self._exempt:
                return asked[:position]
        return asked

    def _note_removals(self, old: Snapshot, new: Snapshot) -> None:
        sent = self.round
        self._cleared = 0 if sent.unclears else sent.cleared or self._cleared
        self._exempt.update(sent.appended)
        removes = bool(sent.cleared or sent.erased or sent.hidden or new.is_deleted)
        for seq in sent.erased:
            require(new.messages[seq - 1].is_erased, "ERASED", f"{seq} is still there")
            # A writer that was revived has a second copy of its text.
            self._erased.update(at for at in old.messages[seq - 1].words if not new.seqs_of(at))
        for writer in self._writers:
            writer.is_interrupted |= removes
        for question in [*sent.asked, *old.questions]:
            if question not in new.questions or removes:
                self._exempt.add(question)

    def _note_fences(self, old: Snapshot, new: Snapshot) -> None:
        sent, page = self.round, {each.seq for each in old.page}
        for writer in self._writers:
            others = [each for each in sent.begun if each is not writer]
            is_left = bool(sent.asked) and (writer.seq not in page or sent.switches)
            writer.may_be_stopped |= old.is_deleted
            writer.may_be_stopped |= sent.interrupts or is_left or bool(others) or self.has_strays
            if writer.fence is not None or writer in sent.begun:
                continue
            own = [*old.seqs_of(writer.question), writer.seq]
            is_taken = writer.seq <= sent.cleared or any(seq in own for seq in sent.erased)
            is_named = writer.question in sent.stopped and old.state == "running"
            if others or sent.stops_all or is_named or is_taken:
                writer.fence = len(new.messages)
        for writer in sent.told_stopped:
            is_lost = any(each.ending == "abandoned" for each in new.messages[writer.seq - 1 :])
            require(writer.may_be_stopped or is_lost, "FENCE", f"nobody stopped {writer.token}")


def _has_newest_answer(now: Snapshot, question: str) -> bool:
    """Whether a turn began with this question, and no other turn follows it on the page."""
    if not 0 < (seq := now.questions.get(question, 0)) < now.turn_seq:
        return False
    return {each.turn for each in now.page if each.seq > seq and each.turn} == {id_of(question)}
