"""What the app's own code and its staff do to a random chat, in no user's name."""

from typing import TYPE_CHECKING

from support.random_chats.rounds import Question
from support.random_chats.rules import require
from support.random_chats.snapshots import Json, id_of, of_kind, words_in_window
from support.random_chats.window_reference import BUDGET
from support.random_chats.worker import Action

if TYPE_CHECKING:
    from support.random_chats.chats import RandomChat


class Staff:
    def __init__(self, chat: RandomChat) -> None:
        self._chat, self._random = chat, chat.random

    def weights(self) -> dict[Action, float]:
        """Return the actions that may meet others in a round."""
        return {
            self.append_note: 0.5,
            self.reply: 0.7,
            self.note_for_staff: 0.3,
            self.withdraw: 5 if self._chat.now.waiting > 1 else 1.5,
            self.rename: 0.1,
            self.report_usage: 0.1,
        }

    def alone(self) -> dict[Action, float]:
        """Return the actions that get a round of their own."""
        has_pins = bool(self._chat.references.windows.pinned)
        weights = {self.squeeze: 1 if has_pins else 0.1, self.append_question: 0.4}
        return weights | ({} if self._chat.now.is_busy else {self.summarize: 0.3})

    async def append_note(self) -> None:
        await self._append(note := self._chat.word("n"), {"role": "system"})
        self._chat.reference.round.noted.append(note)

    async def reply(self) -> None:
        word = self._chat.word("s")
        pinned = {"pinned": True} if self._chat.happens("pin", 0.25) else {}
        await self._append(word, {"id": id_of(word), "role": "assistant", **pinned})

    async def note_for_staff(self) -> None:
        role = self._random.choice(("user", "assistant"))
        await self._append(self._chat.word("h"), {"role": role, "audience": "none"})

    async def append_question(self) -> None:
        """While the staff has the chat, its user's messages get no turn. One may get it later."""
        chat, person = self._chat, self._chat.people.owner
        question = chat.people.new_question(person)
        chat.questions[question] = Question(person, {"settings": {}})
        chat.reference.round.appended.append(question)
        chat.guard.own.update([question] if person is None else ())
        body = {"message": {"id": id_of(question), "role": "user", "content": question}}
        await chat.request("append", person, "POST", "/messages", body)
        chat.people.may_ask_again(question)

    async def _append(self, word: str, fields: Json) -> None:
        chat, body = self._chat, {"message": {"content": word, **fields}}
        await chat.request("append", None, "POST", "/messages", body, key=chat.name("key"))

    async def withdraw(self) -> None:
        """A guard objects to a question or an answer, perhaps long after it."""
        chat, random = self._chat, self._random
        among = chat.now.page if random.random() < 0.85 else chat.now.messages
        said = [at for at in among if (at.turn or of_kind(at.words, "qs")) and not at.is_kept]
        if not said:
            return
        message = random.choice(said[-random.choice((1, 3, 6, 20)) :])
        body: Json = {"message": message.seq, "reason": "It was not safe."}
        body |= {"question": random.random() < 0.5} if random.random() < 0.4 else {}
        sent = chat.reference.round
        sent.interrupts = sent.withdraws = True
        # A question may have no answer, and an answer's question may be erased or missing.
        refusals = "unprocessable", "message_not_found"
        await chat.request("withdraw", None, "POST", "/withdraw", body, *refusals, seq=message.seq)

    async def rename(self) -> None:
        body = {"metadata": {"title": self._chat.name("Title ")}}
        await self._chat.request("rename", None, "PATCH", "/metadata", body)

    async def report_usage(self) -> None:
        """The provider agrees with the node's count, so no window may change."""
        body = {"usage": {"input_tokens": 500}, "used_tokens": 500}
        await self._chat.request("usage", None, "POST", "/usage", body)

    async def squeeze(self) -> None:
        """A call with a tiny budget keeps what is pinned, and the next gets all back (W3, W12)."""
        chat, windows = self._chat, self._chat.references.windows
        for budget in 10, BUDGET:
            settings = (
                {"token_budget": budget, "policy": {"strategy": "last_n"}} if budget == 10 else {}
            )
            window = await chat.request("read", None, "POST", "/context", {"settings": settings})
            windows.check_current(window, chat.now)
            if budget == 10:
                windows.check_squeezed(window, chat.now)
        for worker in chat.workers:
            if worker.writer is not None:  # They may have made room.
                worker.writer.passages = frozenset()
        chat.reference.round.rewrites = True

    async def summarize(self) -> None:
        """Replace the window with a summary, or take the summary out again."""
        chat, windows = self._chat, self._chat.references.windows
        words = words_in_window(read := await chat.check_window())
        chat.reference.round.rewrites = True
        if of_kind(words, "m"):
            await chat.request("rebuild", None, "POST", "/compact", {"rebuild": True})
            return
        summary = chat.word("m")
        body = {
            "replacement": [{"role": "user", "content": summary}],
            "if_version": read["version"],
        }
        # An open message cannot be replaced, and the node may have given a turn up meanwhile.
        errors = "unprocessable", "version_conflict"
        told = await chat.request("summarize", None, "POST", "/compact", body, *errors)
        if "error" not in told:
            kept = words_in_window(await chat.call("GET", "/context"))
            require(summary in kept, "NAMED", f"the window lacks the summary {summary}")
            windows.summaries[summary] = set(of_kind(words, "qas")) - {*kept}
