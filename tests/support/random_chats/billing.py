"""The account of a random chat, and the rule that its usage is what the model has served.

It draws no random number of the chat, so it shifts no seed.
"""

from collections import Counter
from collections.abc import Callable
from copy import deepcopy
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from support.random_chats.rounds import Writer
from support.random_chats.rules import require
from support.random_chats.snapshots import Json, Person

if TYPE_CHECKING:
    from support.random_chats.chats import RandomChat

EVER = "2020-01-01T00:00:00Z"
PLAN = {
    "limits": [{"answers": 10**6, "since": EVER}, {"cost": 1e9, "since": EVER, "shared": True}],
    "prices": {"scripted": {"input": 1, "output": 2}},
}
"""It is never used up."""


@dataclass
class _Books:
    tokens: Counter[str | None] = field(default_factory=Counter)
    """By sender. None has those of the erased users."""
    stored: set[int] = field(default_factory=set)
    """The responses that the node has taken. Each has its own number of tokens."""
    questions: set[str] = field(default_factory=set)
    requests: set[str] = field(default_factory=set)
    """The tokens of the requests that may have counted an answer."""


class Billing:
    def __init__(self, chat: RandomChat) -> None:
        self._chat, self._served = chat, 0
        self._erased: set[Writer] = set()

    def begin_afresh(self) -> None:
        self._books = _Books()

    def saved(self) -> Callable[[], None]:
        books = deepcopy(self._books)
        return lambda: setattr(self, "_books", books)

    @property
    def _account(self) -> str:
        return f"org-{self._chat.prefix}"

    def terms(self, request: Json) -> Json:
        """Return the fields that say who pays. A turn that goes on remembers them."""
        if "takeover" in request or "decisions" in request:
            return {}
        return {"account": self._account} | ({} if self._chat.site.has_faults else PLAN)

    def served(self, messages: list[Json]) -> list[Json]:
        """Return a model's response with its usage. Input tokens would change the windows."""
        self._served += 1
        usage = {"input_tokens": 0, "output_tokens": self._served, "model": "scripted"}
        return [*messages[:-1], messages[-1] | {"usage": usage}]

    def note(self, body: Json, told: Json, person: Person, writer: Writer | None) -> None:
        """Note the response to a worker's request."""
        books = self._books
        if "account" in body:
            books.requests.add(body["token"])
        if "error" in told:
            return
        if "message" in body and told.get("state") in ("waiting", "running"):
            books.questions.add(body["message"]["id"])
        # A stopped answer is taken only while its draft is open, and the response then has it.
        messages = told["messages"] if body.get("ending") == "stopped" else body.get("messages")
        for message in messages or ():
            usage = message.get("usage", {})
            if usage.get("model") == "scripted" and usage["output_tokens"] not in books.stored:
                books.stored.add(usage["output_tokens"])
                sender = None if writer in self._erased else self._user(person)
                books.tokens[sender] += usage["output_tokens"]

    def note_erasure(self, person: Person) -> None:
        tokens = self._books.tokens
        tokens[None] += tokens.pop(self._user(person), 0)
        writers = [worker.writer for worker in self._chat.workers]
        self._erased.update(writer for writer in writers if writer and writer.person == person)

    async def check(self) -> None:
        if self._chat.site.has_faults:  # A write without a response may have been stored.
            return
        books, usage = self._books, await self._usage()
        # The node's estimates must be apart, or they would be in these counts.
        found = Counter({row["name"]: row["output_tokens"] for row in usage["rows"]})
        found[None] = usage["total"]["output_tokens"] - found.total()
        is_right = found == books.tokens and not usage["total"]["input_tokens"]
        require(is_right, "USAGE", f"the model has served {books.tokens}, but the sums are {usage}")
        answers, least, most = usage["total"]["answers"], len(books.questions), len(books.requests)
        require(least <= answers <= most, "USAGE", f"{answers} answers, not {least} to {most}")

    async def close_account(self) -> None:
        """Let a limit refuse a question, and then erase the account."""
        chat, site = self._chat, self._chat.site
        before, answers = await site.peek(chat.id), (await self._usage())["total"]["answers"]
        question = {"id": "refused", "role": "user", "content": "One more?"}
        limits = [{"answers": answers, "since": EVER, "shared": True}]
        body = {"message": question, "account": self._account, "limits": limits}
        told = await site.post(f"/v1/contexts/{chat.id}/turns?create=true", body)
        require(told.get("error") == "limit_reached", "USAGE", f"a used-up limit gives {told}")
        require(await site.peek(chat.id) == before, "USAGE", "a refused question changes the chat")
        await site.post("/v1/accounts/erasures", {"account": self._account})
        self.begin_afresh()
        await self.check()

    def _user(self, person: Person) -> str:
        sender = person or self._chat.people.owner
        return self._chat.user_id(sender) if sender else ""

    async def _usage(self) -> Json:
        body = {"account": self._account, "since": EVER, "by": "user"}
        return await self._chat.site.post("/v1/accounts/usage", body)
