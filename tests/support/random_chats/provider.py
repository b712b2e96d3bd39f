"""The model's provider in a random chat, which refuses some windows, and the rules of remedies."""

from typing import TYPE_CHECKING

from support.random_chats.rounds import Round, Writer
from support.random_chats.rules import require
from support.random_chats.snapshots import (
    Json,
    Snapshot,
    of_kind,
    question_with,
    words_in_window,
    words_of,
)

if TYPE_CHECKING:
    from support.random_chats.chats import RandomChat

TOKENS_MAX = 1_500

FILTER = {"status": 400, "body": "The prompt has triggered the content management policy."}
UNKNOWN = {"status": 400, "body": "We do not like this."}
TOO_LARGE = {"status": 400, "body": f"This model's maximum context length is {TOKENS_MAX} tokens."}
OUTAGES = (
    {"status": 401, "body": "Incorrect API key provided."},
    {"status": 429, "body": "Rate limit reached for requests."},
    {"status": 503, "body": "The server is overloaded."},
)


class Provider:
    def __init__(self, chat: RandomChat) -> None:
        self._chat = chat
        self._poison: dict[str, Json] = {}
        """The refusal of each window that has this question."""
        self._long: set[str] = set()
        self.refused: set[str] = set()
        """The questions whose own answers have failed with a refusal."""

    def text_of(self, question: str) -> str:
        """Return the text of a new question, and decide whether the provider will take it."""
        chat = self._chat
        if chat.happens("poison", 0.08):
            self._poison[question] = chat.random.choice((FILTER, FILTER, UNKNOWN))
        if len(self._long.intersection(chat.now.questions)) < 3 and chat.happens("long", 0.05):
            self._long.add(question)
            return question + " and so on" * 200
        return question

    def refusal_of(self, window: Json) -> Json | None:
        words = words_in_window(window)
        if self._chat.happens("outage", 0.03):
            return self._chat.random.choice(OUTAGES)
        if window["used_tokens"] > TOKENS_MAX and self._long.intersection(words):
            return TOO_LARGE
        return next((self._poison[word] for word in words if word in self._poison), None)

    def check_remedy(self, writer: Writer, refusal: Json, window: Json, told: Json) -> None:
        """Check the node's response to a refusal of this window."""
        chat, about = self._chat, f"after {refusal}, {writer.token}"
        windows, asks_again = chat.references.windows, "ask_again" in told
        writer.refusals += asks_again
        require(writer.refusals <= 2, "REFUSAL", f"{about} asks a fourth time")
        is_lowered = "token_budget" in told
        # A window that is refused in unknown words may be too large, unless it is small.
        may_be_large = refusal is TOO_LARGE or (
            refusal is UNKNOWN and window["used_tokens"] > TOKENS_MAX
        )
        require(may_be_large or not is_lowered, "REFUSAL", f"{about} has a lower budget")
        require(refusal not in OUTAGES or not asks_again, "REFUSAL", f"{about} asks again")
        words = words_in_window(window)
        is_first = writer.question not in windows.tried and not writer.refusals - asks_again
        if asks_again:
            windows.tried.add(writer.question)
            writer.passages = frozenset() if is_lowered else writer.passages
        if not (
            is_first and chat.reference.round.is_alone and window["version"] == chat.now.version
        ):
            return
        if refusal is TOO_LARGE:
            require(is_lowered and asks_again, "REFUSAL", f"{about} gets no smaller window")
        # A question whose own answer was refused must not end the chat.
        poison = [word for word in words if word in self._poison]
        is_checking = bool(told.get("unchecked"))
        if refusal is FILTER and len(poison) == 1 and poison[0] in self.refused and not is_checking:
            later = words[words.index(poison[0]) + 1 :]
            is_pinned = windows.pinned.intersection(chat.now.seqs_of(poison[0]))
            # A reply of the staff counts as an answer to it.
            since = chat.now.messages[chat.now.seqs_of(poison[0])[0] :]
            if later == [writer.question] and not (is_pinned or of_kind(words_of(since), "s")):
                is_left_out = asks_again and poison[0] not in words_in_window(told["window"])
                require(is_left_out, "REFUSAL", f"{about} has to send {poison[0]} again")

    def check(self, new: Snapshot, sent: Round) -> None:
        """A remedy hides only exchanges that the provider has objected to, and nothing pinned."""
        windows = self._chat.references.windows
        for request in sent.requests:
            seqs = request.told.get("hidden", ()) if request.kind == "write" else ()
            pinned = sorted(windows.pinned.intersection(seqs))
            require(not pinned, "PINNED", f"a refusal hides the pinned {pinned}")
            hidden = [new.messages[seq - 1] for seq in seqs]
            asked = {question_with(at.turn) if at.turn else at.question for at in hidden}
            # An erasure may have taken the cause between the refusal and the next request.
            is_suspect = self.refused.union(self._poison) & asked or new.has_tombstones
            require(is_suspect or not seqs, "REFUSAL", f"a refusal hides the innocent {seqs}")
