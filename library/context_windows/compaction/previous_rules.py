"""How release 0.3 made windows, wherever that differs from the present rules.

A cluster follows these rules until its upgrade is finalized. They must never change, not even to
fix a bug. The next release deletes them, and each branch that uses them.
"""

import re
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from itertools import groupby

from msgspec.structs import replace

from context_windows.compaction import excerpts
from context_windows.compaction.gap_notes import (
    POSTSCRIPT_TOKENS_MAX,
    LeftOut,
    has_calls,
    quote_tokens,
)
from context_windows.compaction.kept_conversation import Exchange, KeptConversation
from context_windows.compaction.list_builder import CountText, searched, searched_parts
from context_windows.compaction.note_layout import Group, fitting, marker, with_key
from context_windows.compaction.quotes import NEWEST_QUOTES_FIRST
from context_windows.compaction.revisions import OLDEST_REVISION
from context_windows.compaction.user_requests import (
    OPENING_MAX,
    Turn,
    Typed,
    speaker_name,
    typed_texts,
)
from context_windows.messages.app_marks import GENERATED, Signs
from context_windows.messages.parts import MEDIA, OTHER
from context_windows.window.identifiers import EXACT, in_text
from context_windows.window.items import MESSAGE_OVERHEAD_TOKENS, Item, MessageItem
from context_windows.window.list_entries import (
    ASKED,
    CALLED,
    ELLIPSIS_TOKENS,
    GAP,
    LINE_TOKENS,
    NOTES_HEADING_TOKENS,
    QUOTE,
    SAID,
    STEPS,
    ListEntry,
    list_tokens,
    token_bound,
)
from context_windows.window.previous_rules import ROLES, USER_WEIGHT, find_sentences, note_weight
from context_windows.window.sentences import (
    WORD_BYTES,
    WORD_WEIGHT,
    is_question,
    may_retract,
    words_in,
)
from context_windows.window.units import Unit

COMMANDS_MIN, COMMAND_AGE_MAX = 2, 16
"""A conversation without tool calls counts as an agent's run if its last `COMMAND_AGE_MAX` messages
have the output of `COMMANDS_MIN` commands. One is not enough, because a person may paste it."""
RARE_WORDS_MAX, QUOTE_TOKENS_MIN, KIND_FACTOR = 4, 40, 4
"""Other quotes are ranked by their rare words, of which `RARE_WORDS_MAX` count. Only above
`QUOTE_TOKENS_MIN` does a quote's size count against it. A prohibition, a correction or an id counts
`KIND_FACTOR` times as much as a statement, and a statement that much more than a question."""
RANKED_CHARS_MAX, THREAD_MAX = 500, 3
NEW_NOTES_MAX = 2_000
"""The number of candidate sentences at which a compaction stops searching the evicted messages for
sentences to keep."""
RARE_MAX, COMPARED_NOTES_MAX = 4, 64
"""Limits for finding the earlier sentence that a user takes back, by the words that both sentences
share.

A word counts as rare if at most `RARE_MAX` sentences contain it. For a common word, only the newest
`COMPARED_NOTES_MAX` sentences are compared.
"""

_FROM_APP = re.compile(
    GENERATED.pattern
    + r"|\A\s*+(?:(?:observation|tool result|execution logs|call id):|(?:output|result):\n)"
)
_PLAIN_LABEL = re.compile(r"\A\s*+(?:observation|output|result):", re.ASCII | re.IGNORECASE)
_LIKE_OUR_LINE = re.compile(
    r"(?<=[\n\r])(?=[ \t]*+(?:(?:user|assistant)(?::| \(| called)|\[End of excerpts))", re.I | re.A
)


def apply_to(revision: int) -> bool:
    """Whether a window of this revision is made by the rules of 0.3."""
    return revision == OLDEST_REVISION


def signs(*, is_auto: bool, with_calls: bool) -> Signs:
    """Some plain words marked an output, and a file without words was one."""
    return Signs(_FROM_APP, _PLAIN_LABEL if with_calls else None, is_auto, reads_files=False)


class GuessingConversation(KeptConversation):
    """Recognizes an agent without tool calls by its last messages."""

    def _keep_agents_task(self, turns: Sequence[Turn], exchanges: Sequence[Exchange]) -> None:
        commands = self._last_commands(turns)
        if commands and (task := self._keep_task(exchanges)) and not self._is_quotable(task):
            self._keep(commands, 1.0)

    def _last_commands(self, turns: Sequence[Turn]) -> list[Unit]:
        """For an agent that gets the output of its commands as user messages, return the newest
        commands and their outputs. For any other conversation, return an empty list."""
        steps = [step for turn in turns for step in turn.steps]
        if self.analysis.has_calls or not steps:
            return []
        oldest_seq = self._first(steps[-1][0]).seq - COMMAND_AGE_MAX
        recent = [step for step in steps if self._first(step[0]).seq >= oldest_seq]
        # A picture without words has no typed text either, but may come from a person.
        commands = [step[:2] for step in recent if step[1:] and not self._has_media(step[1])]
        if len(commands) < COMMANDS_MIN:
            return []
        return [unit for step in commands[-COMMANDS_MIN:] for unit in step]


class WholeQuotes(LeftOut):
    """Quotes whole messages, each after the end of the message before it."""

    follows_summaries = False

    def quotes(self, room: int) -> tuple[list[Group], dict[int, Group]]:
        said, endings = with_key(self.entries, SAID), self._endings()
        quoted = {each.seq: [*_thread(each.weight, endings), each] for each in said}
        ranked = _ranked_quotes(said, endings, quote_tokens(room))
        return fitting([quoted[each.seq] for each in ranked], quote_tokens(room)), quoted

    def needed(self) -> list[Group]:
        endings = self._endings()
        return [_thread(seq, endings) for seq in reversed(self._answered)]

    def _endings(self) -> dict[int, ListEntry]:
        return {entry.seq: entry for entry in with_key(self.entries, ASKED)}

    def _lead_into_answers(self) -> None:
        pass

    def _carried_over(self) -> Iterator[ListEntry]:
        read_again = {item.seq for item in self._messages}
        for entry in with_key(self._old, GAP, STEPS, SAID, ASKED, CALLED, QUOTE):
            if entry.seq in read_again:
                continue
            if entry.key == QUOTE:
                yield marker(entry.seq, GAP)
                text, cost = f"user: {entry.value}", entry.value_tokens + excerpts.LABEL_TOKENS
                entry = ListEntry(entry.seq, SAID, text, ELLIPSIS_TOKENS, cost, 0, is_note=True)
            yield marker(entry.seq, entry.key) if entry.is_marker else entry

    def _read_conversation(self) -> None:
        """Add the quotes of the evicted requests, and the ends of the messages before requests."""
        questions = self._questions = {
            at.seq: at.weight for at in with_key(self.entries, SAID, ASKED)
        }
        self._answered: list[int] = []
        for item, quotable, question in self._replies():
            self.requests.add(item.seq)
            questions[item.seq] = question
            if item.seq in self._present:
                self._answered.append(question)
            elif quotable:
                self.entries.append(_quote(quotable, question))
        needed = set(questions.values()) - self._present
        for item in {each.seq: each for each in self._messages if each.seq in needed}.values():
            if excerpts.last_text(item) is not None:
                self.entries.append(_ending(item, questions.get(item.seq, 0), self._count))

    def _replies(self) -> Iterator[tuple[MessageItem, list[Typed], int]]:
        """Yield each request with its quotable texts, and the sequence number of its *question*:
        the last message of another speaker. That number is 0 if there is no such text."""
        earlier = with_key(self.entries, GAP, STEPS, SAID, ASKED)
        earlier.sort(
            key=lambda entry: (entry.seq, entry.is_excerpt, entry.key == ASKED), reverse=True
        )
        question = previous = 0
        found = signs(is_auto=True, with_calls=has_calls(self._before, self._old))
        speaker: str | None = None  # the name of the user who spoke last, if a user did
        for item in self._messages:
            while earlier and earlier[-1].seq < item.seq:
                entry = earlier.pop()
                if entry.key != STEPS or speaker is not None:
                    previous, speaker = entry.seq if entry.key == ASKED else entry.weight, None
            text_at = excerpts.last_text(item)
            if item.role == "assistant" and any(info.kind != OTHER for info in item.parts):
                previous, speaker = previous if speaker is None else 0, None
                if text_at is not None:
                    if item.tokens <= POSTSCRIPT_TOKENS_MAX and previous == item.seq - 1:
                        self._questions[item.seq] = previous
                    previous = item.seq
            elif item.is_question() and (typed := [*typed_texts([item], found)]):
                if (name := speaker_name(item)) != speaker:
                    question, speaker = previous, name
                quotable = [each for each in typed if each.is_quotable]
                previous = item.seq if quotable and quotable[-1].part == text_at else 0
                yield item, quotable, question


def _quote(texts: Sequence[Typed], question_seq: int) -> ListEntry:
    item = texts[0].item
    (label, cost), file = excerpts.speaker(item), ""
    if any(info.kind == MEDIA for info in item.parts):
        file, cost = " (with a file)", cost + 2 * excerpts.LABEL_TOKENS
    text, escapes = _LIKE_OUR_LINE.subn("> ", "\n".join([each.text for each in texts]))
    cost += 2 * escapes + sum([excerpts.bound(item, each.part, each.text) + 1 for each in texts])
    line = f"{label}:{file} {text}"
    return ListEntry(item.seq, SAID, line, ELLIPSIS_TOKENS, cost, question_seq, is_note=True)


def _ending(item: MessageItem, question_seq: int, count: CountText | None) -> ListEntry:
    label, text, cost = excerpts.ending(item, count)
    line = f"{label}: {text}"
    return ListEntry(item.seq, ASKED, line, ELLIPSIS_TOKENS, cost, question_seq, is_note=True)


def _thread(question: int, endings: Mapping[int, ListEntry]) -> list[ListEntry]:
    """Return the end of a question. In a group, that may itself be a reply, and so on."""
    thread: list[ListEntry] = []
    while question in endings and len(thread) < THREAD_MAX:
        thread.append(endings[question])
        question = endings[question].weight
    return thread


def _ranked_quotes(
    quotes: Sequence[ListEntry], endings: Mapping[int, ListEntry], tokens_max: int
) -> list[ListEntry]:
    """Return the quotes, best first, without those that would crowd out all others."""
    quotes = [
        each for each in quotes if each.value_tokens <= tokens_max // 2 or each.seq <= OPENING_MAX
    ]
    texts = {each.seq: each.value[:RANKED_CHARS_MAX].partition(": ")[2] for each in quotes}
    distinct = sorted({text: seq for seq, text in texts.items()}.values())
    first = {*distinct[-NEWEST_QUOTES_FIRST:], *[seq for seq in [*texts][:1] if seq <= OPENING_MAX]}
    # A kept question would look open without its reply.
    first.update(each.seq for each in quotes if each.weight and each.weight not in endings)
    repeated, scores = texts.keys() - distinct, _scores(quotes, texts)
    return sorted(quotes, key=lambda at: (at.seq not in first, at.seq in repeated, -scores[at.seq]))


def _scores(quotes: Sequence[ListEntry], texts: Mapping[int, str]) -> dict[int, int]:
    """Return the worth of each quote per token, by sequence number. The oldest quote comes
    first."""
    words = {text: words_in([text]) for text in texts.values()}
    uses = Counter(word for each in words.values() for word in each)
    scores, last_use = dict[int, int](), dict[bytes, int]()
    for quote in quotes:
        text = texts[quote.seq]
        rare = sum([WORD_WEIGHT * min(len(word), WORD_BYTES) // uses[word] for word in words[text]])
        has_id = any(found.strength == EXACT for found in in_text(text))
        kind = 2 if has_id or may_retract(text) else 0 if is_question(text) else 1
        worth = min(rare // WORD_BYTES, RARE_WORDS_MAX * WORD_WEIGHT) * KIND_FACTOR**kind
        # A later statement on the same subject may correct an earlier one, so it outranks that.
        subject = [
            word
            for word in words[text]
            if kind and len(word) >= WORD_BYTES and uses[word] <= RARE_MAX
        ]
        shared = Counter(last_use[word] for word in subject if word in last_use)
        corrected = [scores[seq] + 1 for seq, count in shared.items() if 3 * count >= len(subject)]
        scores[quote.seq] = max([worth // max(QUOTE_TOKENS_MIN, quote.value_tokens), *corrected])
        last_use |= dict.fromkeys(subject, quote.seq)
    return scores


def with_sentences(
    values: tuple[ListEntry, ...],
    old: Sequence[ListEntry],
    lost: Sequence[MessageItem],
    after: Sequence[Item],
    tokens_max: int,
) -> tuple[ListEntry, ...]:
    """Return the list of the strategy `semantic`: the identifiers `values`, and the best sentences
    among the `old` entries and the `lost` messages that are missing from the window `after`."""
    present = {item.seq for item in after}
    kept = [at for at in old if at.is_note and at.key in ROLES and at.seq not in present]
    new = _new_notes(kept, [item for item in lost if item.seq not in present])
    return values + _best_notes(
        [*kept, *new], tokens_max - list_tokens(values) - NOTES_HEADING_TOKENS
    )


def _new_notes(old: Sequence[ListEntry], removed: Sequence[MessageItem]) -> list[ListEntry]:
    """Return a scored entry for each sentence of the `removed` messages, in order. Sentences that
    are already among the saved entries `old` are skipped."""
    earlier: Counter[bytes] = Counter()
    for _, message_notes in groupby(old, lambda entry: entry.seq):
        earlier.update(words_in([entry.value for entry in message_notes]))
    known, new = {entry.value for entry in old}, []
    for item, sentences in sorted(_sentences(removed).items(), key=lambda each: each[0].seq):
        for text, counted in sentences.items():
            if text not in known:
                known.add(text)
                weight = note_weight(text, item.role, counted or token_bound(text) // 4, earlier)
                costs = LINE_TOKENS[item.role], counted or _sentence_tokens_max(item, text)
                new.append(ListEntry(item.seq, item.role, text, *costs, weight, is_note=True))
        earlier.update(words_in(sentences))
    return _with_retractions(old, new)


def _with_retractions(old: Sequence[ListEntry], new: list[ListEntry]) -> list[ListEntry]:
    """Raise the score of each sentence in `new` in which the user takes back an earlier sentence,
    and return `new`.

    The retraction then outranks the earlier sentence, so the window does not keep an outdated
    statement while dropping its correction.
    """
    denials = [at for at, each in enumerate(new) if each.key == "user" and may_retract(each.value)]
    if not denials:
        return new
    notes = [*old, *new]
    notes_by_word = _index_user_notes(notes)
    for at in denials:
        position = len(old) + at
        denied = _denied_notes(new[at].value, position, notes_by_word)
        heaviest = max([notes[each].weight for each in denied], default=0)
        if (weight := heaviest + (heaviest - USER_WEIGHT) // 4 + 1) > new[at].weight:
            notes[position] = new[at] = replace(new[at], weight=weight)
    return new


def _index_user_notes(notes: Sequence[ListEntry]) -> dict[bytes, list[int]]:
    """Build an inverted index of the user's sentences in `notes`: map each word to the positions of
    the sentences that contain it. Short words are ignored."""
    notes_by_word: defaultdict[bytes, list[int]] = defaultdict(list)
    for position, note in enumerate(notes):
        if note.key == "user":
            for word in words_in([note.value]):
                if len(word) >= WORD_BYTES:
                    notes_by_word[word].append(position)
    return notes_by_word


def _denied_notes(
    denial: str, position: int, notes_by_word: Mapping[bytes, list[int]]
) -> list[int]:
    """Return the positions of the earlier sentences that the sentence `denial`, at `position`, may
    take back. They are found by the words that they share with it. `notes_by_word` maps each word
    to the sentences that contain it."""
    # A match contains at least a third of the denial's words, including a rare word.
    matches = [notes_by_word[word] for word in words_in([denial]) if word in notes_by_word]
    shared_words = Counter(note for notes in matches for note in notes[-COMPARED_NOTES_MAX:])
    with_rare_word = {note for notes in matches if len(notes) <= RARE_MAX for note in notes}
    return [
        note
        for note in with_rare_word
        if note < position and 3 * shared_words[note] >= len(matches)
    ]


def _sentences(removed: Sequence[MessageItem]) -> dict[MessageItem, dict[str, int]]:
    """Return the sentences of each message with their token counts. A count is 0 if no valid count
    was stored with the message."""
    found: dict[MessageItem, dict[str, int]] = {}
    remaining, messages = NEW_NOTES_MAX, [item for item in removed if item.role in ROLES]
    for item in searched(messages, lambda item: item.role != "user" or item.is_results_alone()):
        for part, info in zip(searched_parts(item), item.parts, strict=False):
            sentences, costs = find_sentences(part, item.role), info.sentence_tokens
            if item.counts is not None or len(costs) != len(sentences):
                costs = bytes(len(sentences))
            found.setdefault(item, {}).update(zip(sentences, costs, strict=True))
            if (remaining := remaining - len(sentences)) <= 0:
                return found
    return found


def _sentence_tokens_max(item: MessageItem, sentence: str) -> int:
    """Return an upper bound for the tokens of one sentence of the message, without running a
    tokenizer."""
    # The bound is the sentence's size in bytes, or the tokens of its message if that is lower and
    # the server counted the whole message.
    size = token_bound(sentence) + 2
    counted = sum(item.counts or [part.tokens for part in item.parts])
    if item.tokens < counted + MESSAGE_OVERHEAD_TOKENS:
        return size
    return min(size, item.tokens + sentence.count("\n"))


def _best_notes(notes: Sequence[ListEntry], tokens_max: int) -> tuple[ListEntry, ...]:
    """Choose the highest-scoring sentences that fit into `tokens_max`, preferring newer sentences
    in a tie. Returns them in chronological order."""
    kept, lines = [], set()
    for at in sorted(range(len(notes)), key=lambda at: (-notes[at].weight, -at)):
        note = notes[at]
        # The notes of one message share a line, so only the first pays for the speaker's name.
        cost = note.value_tokens if note.line in lines else note.value_tokens + note.key_tokens
        if cost <= tokens_max:
            kept.append(at)
            lines.add(note.line)
            tokens_max -= cost
    return tuple([notes[at] for at in sorted(kept, key=lambda at: (notes[at].seq, at))])
