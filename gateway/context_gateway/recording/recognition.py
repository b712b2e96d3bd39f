"""Finds the stored chat that a request continues, by comparing message text instead of ids.

A search of the chats' metadata yields candidates. Hashes of the messages then show how many of them
are equal, and the chat is continued from there. Two callers can send equal messages, so a match
never grants access to the chat's other messages (see `chain.View`).

For a caller without a name, only the recorder searches, because its result never reaches the
caller. Each such caller's first stored answer begins a chat, and a request that names nobody
continues a chat at its end. It branches off, as for an edit, only if it has an answer that was
generated for that chat alone (see `Match.is_own`).
"""

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from context_gateway.base.admission import briefly, in_thread_if_large
from context_gateway.protocol.errors import Json
from context_gateway.protocol.fingerprints import FINGERPRINT, Alignment, History
from context_gateway.protocol.histories import text_of
from context_gateway.recording.chain import Chain
from context_gateway.recording.tenants import Tenant
from context_gateway.recording.users import is_named, user_of
from contextstore import NotFound

CALL = "gateway:call"
"""The metadata key under which a saved answer carries a random id of its model call. The id lets
the store tell apart two calls that gave the same answer."""

ATTEMPTS_MAX = 8
"""How often a request looks for its chat, if other callers without a name take the equal chats that
it finds."""
CANDIDATES_MAX = 16
"""The maximum number of stored chats that one metadata search returns for comparison with a
request's messages. The most recently used chats are taken."""
PAGE_SIZES = (8, 64, 256, 256)
"""How many messages the first, second, third and fourth read fetch from a stored chat that is being
compared with a request. Reading starts at the newest message, and stops at a match."""
CONVINCING_ANSWERS = 4
"""How many of the model's answers in a request must equal those of a stored chat to accept the chat
as the right one, even though the last answer differs (for example, after an edit)."""


class Taken(Exception):
    """Another caller has added to a stored chat since it was found."""


class Match(NamedTuple):
    """A stored chat that contains the first messages of a request's history."""

    chain: Chain
    metadata: Json
    history: History
    alignment: Alignment
    seqs: dict[str, int]
    """Maps the hash of each stored message that was read for the comparison to its sequence
    number."""
    is_at_end: bool
    """Whether the stored chat ends with the last model answer that it shares with the request,
    which means that nobody has continued the chat since."""
    last_seq: int
    """The stored chat's last sequence number at the time of the comparison."""
    is_rewritten: bool
    """Whether the request has the stored chat's last turn in another form. Some apps rewrite each
    answer, and others add text to the newest question that they omit in later requests."""
    has_generated_answer: bool
    """Whether the gateway has stored one of the shared answers as it came from the model. Other
    answers may be a greeting or an example that the app sends for every caller."""

    @property
    def earlier_messages(self) -> int:
        """How many of the request's messages are already in the stored chat. The new question,
        meaning anything after the model's last answer, is never counted."""
        return min(self.alignment.messages, self.history.answer_ends[-1])

    @property
    def rank(self) -> tuple[int, bool, bool, int]:
        """The sort key for choosing among stored chats that match a request; higher is better. The
        chat with the most matching messages wins. In a tie, a chat with the request's last turn in
        another form wins, and then a chat that nobody has continued yet."""
        return self.earlier_messages, self.is_rewritten, self.is_at_end, self.alignment.messages

    @property
    def is_convincing(self) -> bool:
        lacking = len(self.history.answer_ends) - self.alignment.answers
        return lacking == 0 or (lacking == 1 and self.alignment.answers >= CONVINCING_ANSWERS)

    @property
    def is_perfect(self) -> bool:
        return self.is_at_end and self.alignment.answers == len(self.history.answer_ends)

    @property
    def is_free(self) -> bool:
        """Whether the stored chat has no turn that the request lacks."""
        return self.is_at_end or self.is_rewritten

    def is_own(self, matches: Sequence[Match]) -> bool:
        """Whether a caller without a name may take the stored chat for their own. `matches` are all
        that were found. Equal ones show that several callers have got the same answers."""
        is_unique = sum(each.earlier_messages >= self.earlier_messages for each in matches) == 1
        return self.is_free or (self.has_generated_answer and is_unique)

    def seq_at(self, position: int) -> int:
        """Return the sequence number of the stored copy of the request's message at index
        `position`."""
        return self.seqs[self.alignment.fingerprints[position]]


@dataclass(slots=True)
class _Newest:
    """The newest messages of a stored chat, collected page by page for comparison with a
    request."""

    last_seq: int = 0
    last_input_seq: int = 0
    """The sequence number of the last message that is not the model's."""
    seqs: dict[str, int] = field(default_factory=dict)
    """Maps the hash of each stored message read so far to its sequence number."""
    questions: dict[int, str] = field(default_factory=dict)
    """The text of the user's most recent messages in the stored chat, keyed by sequence number."""
    generated: set[str] = field(default_factory=set)
    """The hashes of the answers that were stored as they came from the model."""

    def add(self, messages: list[Json]) -> None:
        """Add a page of messages that are older than all messages added so far."""
        if messages and not self.last_seq:
            self.last_seq = messages[-1]["seq"]
            asked = (each for each in messages if each["role"] == "user")
            self.questions = {each["seq"]: text_of({"content": each["parts"]}) for each in asked}
        for message in reversed(messages):
            if message["role"] != "assistant":
                self.last_input_seq = max(self.last_input_seq, message["seq"])
            # In a recorded chat, a message's id is its fingerprint. The record of a response
            # repeats the fingerprint of its last item.
            if fingerprint := message["metadata"].get(FINGERPRINT) or message.get("id"):
                self.seqs.setdefault(fingerprint, message["seq"])
                # An erased message has lost its mark, and a second chat would store its text again.
                is_marked = CALL in message["metadata"] or message.get("erased")
                if is_marked or message.get("id", "").startswith("resp_"):
                    self.generated.add(fingerprint)


async def find_matches(
    tenant: Tenant,
    id_prefix: str,
    history: History,
    names: Json,
    misses: list[Json] | None = None,
) -> list[Match]:
    """Search for stored chats that match `history`, until `best_of` them is convincing. Only chats
    whose ids start with `id_prefix` are searched. `names` has the request's `user` and `session`,
    if any.

    Each search asks all shards. So a caller that tries several parts of one history passes the same
    `misses`, which collects the filters that found nothing.
    """
    tried, best, misses = set[str](), None, [] if misses is None else misses
    matches: list[Match] = []
    for wanted in history.lookups():
        if wanted in misses:
            continue
        page = await tenant.store.list_page(
            id_prefix, metadata=wanted, newest_first=True, limit=CANDIDATES_MAX
        )
        if not page.contexts:
            misses.append(wanted)
        for info in page.contexts:
            if info.id not in tried and user_of(info.metadata) == user_of(names):
                tried.add(info.id)
                if match := await _match(Chain(tenant, info.id), info.metadata, history):
                    matches.append(match)
                    best = best_of(matches, names)
                if best and best.is_perfect:
                    break
        if best and best.is_convincing:
            break
    return matches


def best_of(matches: Sequence[Match], names: Json) -> Match | None:
    """Return the match that a caller with these `names` continues, or None for a new chat."""
    own = [each for each in matches if is_named(names) or each.is_own(matches)]
    return max(own, key=lambda match: match.rank, default=None)


async def continued_chat(chain: Chain, history: History, user: str | None) -> Match | None:
    """Return the match if this chat belongs to `user`, and ends with the last answer of `history`.
    It needs no search."""
    match = await match_in(chain, history, user)
    return match if match and match.is_perfect else None


async def match_in(chain: Chain, history: History, user: str | None) -> Match | None:
    """Compare `history` with one stored chat. Returns None unless that chat belongs to `user`."""
    try:
        info = await chain.get()
    except NotFound:
        return None
    if info["status"] != "active" or user_of(info["metadata"]) != user:
        return None
    return await _match(chain, info["metadata"], history)


async def remember_turns(chain: Chain, history: History, *, is_whole: bool) -> None:
    """Save hashes of the latest turns of `history` in the stored chat's metadata, so that the next
    request can find the chat without an id.

    `is_whole` is true if `history` starts at the beginning of the stored chat.
    """
    if patch := history.metadata_patch((await chain.get())["metadata"], is_whole=is_whole):
        await chain.tenant.store.request("PATCH", f"{chain.path}/metadata", {"metadata": patch})


async def _match(chain: Chain, metadata: Json, history: History) -> Match | None:
    newest, before_seq, best = _Newest(), None, None
    # Add pages for a long history: if an app sends only its last turns, all of them are compared.
    for size in *PAGE_SIZES, *PAGE_SIZES[-1:] * (len(history.messages) // PAGE_SIZES[-1]):
        with briefly():
            page = await chain.context.page(
                before_seq=before_seq, limit=size, branch="all", media="reference"
            )
            newest.add(page.messages)
        best = await in_thread_if_large(lambda: _best_match(chain, metadata, history, newest))
        # In a repetitive chat, an imperfect match on the first page may hide a better, older one.
        is_enough = best and (best.is_perfect if before_seq is None else best.is_convincing)
        if is_enough or (before_seq := page.previous) is None:
            break
    return best


def _best_match(chain: Chain, metadata: Json, history: History, newest: _Newest) -> Match | None:
    best = None
    for alignment in history.align(newest.seqs):
        if not alignment.answers:
            continue
        answer_end = history.answer_ends[alignment.answers - 1]
        answer_seq = newest.seqs.get(alignment.fingerprints[answer_end - 1], 0)
        is_at_end = answer_seq == newest.last_seq
        # A single matching turn may be just a greeting. It counts only if the stored chat ends
        # there, or continues with the same question.
        has_equal_question = alignment.messages > answer_end or _is_part_of(
            history.messages[answer_end : answer_end + 1], newest.questions.get(answer_seq + 1, "")
        )
        if alignment.answers > 1 or is_at_end or has_equal_question:
            shared = alignment.fingerprints[: alignment.messages]
            match = Match(
                chain,
                metadata,
                history,
                alignment,
                newest.seqs,
                is_at_end,
                newest.last_seq,
                is_rewritten=_is_rewritten(history, alignment, newest),
                has_generated_answer=not newest.generated.isdisjoint(shared),
            )
            best = _better(best, match)
        if best and best.is_perfect:
            break
    return best


def _is_rewritten(history: History, alignment: Alignment, newest: _Newest) -> bool:
    """Whether `history` has the stored chat's last turn, with either half of it changed."""
    later_ends = history.answer_ends[alignment.answers :]
    if not later_ends:
        return False
    if newest.seqs.get(alignment.fingerprints[alignment.messages - 1]) == newest.last_input_seq:
        return True
    question = history.messages[alignment.messages : alignment.messages + 1]
    if not any(_is_part_of(question, stored) for stored in newest.questions.values()):
        return False
    recent = [each for each, seq in newest.seqs.items() if seq >= newest.last_input_seq]
    answers = (history.fingerprint_after(each, later_ends[0] - 1) for each in recent)
    return newest.last_seq in map(newest.seqs.get, answers)


def _better(first: Match | None, second: Match | None) -> Match | None:
    return max(filter(None, (first, second)), key=lambda match: match.rank, default=None)


def _is_part_of(questions: Sequence[Json], stored: str) -> bool:
    """Whether the `stored` text contains the text of one of the `questions`. Equality is too
    strict, because apps add a file's text to the newest question and omit it in later requests."""
    return any(text and text in stored for text in map(text_of, questions))
