"""Plays the rounds of a random chat, and gives each to the references.

The same chats run on one node, on three, and in the simulation. Each of those is a `Site`.
"""

import itertools
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from random import Random
from typing import Any, Protocol

from support.random_chats.billing import Billing
from support.random_chats.call_reference import CallReference
from support.random_chats.cues import Cues
from support.random_chats.guard import Guard
from support.random_chats.intruders import Intruders
from support.random_chats.lifetimes import Lifetimes, check_lifetime
from support.random_chats.lives import Lives
from support.random_chats.people import People
from support.random_chats.pictures import Pictures
from support.random_chats.provider import Provider
from support.random_chats.ratings import check_marks
from support.random_chats.request_reference import RequestReference
from support.random_chats.rounds import Question, Request, Writer
from support.random_chats.rules import Broken, require
from support.random_chats.sidebars import Sidebars
from support.random_chats.snapshots import Json, Kind, Person, Snapshot, words_in
from support.random_chats.staff import Staff
from support.random_chats.turn_reference import TurnReference
from support.random_chats.window_reference import WindowReference, is_whole
from support.random_chats.worker import LIVE, Action, Worker, together
from support.turns.outputs import OUTPUTS

WORKERS_MAX = 5
"""Three that compete for the turn or wait for theirs, and two that may be late."""
MESSAGES_MAX = 40
"""A longer chat ends, so that its window has all messages and its rounds stay quick."""
ATTEMPTS_MAX, TICKS_MAX = 2_000, 300

WITHOUT_FAULTS = {
    *("unhide", "unclear", "pin", "unpin", "squeeze", "summarize", "remove_member", "intrude"),
    *("share", "give_away", "visit", "delete", "expire", "erase_member", "erase_owner"),
    *("erase_prefix", "rename", "rate", "poison", "long", "outage", "needs", "erase_by_id"),
    *("keep", "call_with_retention", "answer_purged", "speak", "speak_again"),
}
"""What only a site without faults likes. If a request that got no response arrived much later, the
references could not tell its effect from a fault."""


class Site(Protocol):
    """The nodes that a chat talks to."""

    has_faults: bool
    """Whether a leader may die during a request."""

    async def send(self, method: str, path: str, body: Any, key: str | None) -> tuple[int, Any]:
        """Return the status and the JSON of a response. A lost response counts as 503."""

    async def tick(self) -> None:
        """Let about one of the node's ticks pass."""

    async def wait_s(self, seconds: int) -> None:
        """Let the nodes' clocks advance. Only a site without faults needs this."""

    async def peek(self, id: str) -> Any:
        """Return a context's description. This draws no random number, so it shifts no seed. Only
        a site without faults needs this."""

    async def post(self, path: str, body: Json, method: str = "POST") -> Any:
        """Return the JSON of a response, in the same way."""


@dataclass
class References:
    """Those that follow one chat."""

    turns: TurnReference
    requests: RequestReference
    windows: WindowReference = field(default_factory=WindowReference)

    def fork(self, copy: Snapshot) -> References:
        """Return those of a copy of the chat, whose turns have no workers."""
        forked = References(self.turns.fork(copy), self.requests.fork(), self.windows.fork(copy))
        forked.requests.note(copy)
        return forked


class RandomChat:
    """A chat with its forks, and all who act on them. It goes on in a new chat when one ends."""

    def __init__(self, site: Site, name: str, seed: int) -> None:
        self.site, self.random = site, Random(seed)
        self.output = OUTPUTS[seed % len(OUTPUTS)]
        self.calls = CallReference()
        self.questions: dict[str, Question] = {}
        """Every question of the run, by its word."""
        self.workers: list[Worker] = []
        self.seen = Counter[str]()
        """How often each action was taken, and each state was told."""
        self.people, self.staff, self.lives = People(self), Staff(self), Lives(self)
        self.intruders, self.provider = Intruders(self), Provider(self)
        self.lifetimes, self.cues = Lifetimes(self), Cues(self)
        self.pictures = Pictures(self)
        self.guard, self.billing = Guard(self), Billing(self)
        self.sidebars = Sidebars(self, seed)
        self._name = name
        self._numbers = itertools.count(1)
        self._only_asks = seed % 5 == 3
        """Whether the user never takes anything back, so that each effect counts."""
        self._log: list[str] = []
        self.begin_afresh()

    def begin_afresh(self) -> None:
        """Go on in a new chat, with new people who have other habits."""
        self.id = self.prefix = f"{self.name(self._name + '.')}:"
        self.family = {self.id: self.new_references()}
        """The chat and the forks that it has kept, by id."""
        self._likes: dict[str, float] = {}
        self.workers.clear()
        self.calls.begin_epoch()
        for actor in self.people, self.lives, self.guard, self.billing, self.sidebars:
            actor.begin_afresh()

    def new_references(self) -> References:
        turns = TurnReference(self.site.has_faults, self.questions)
        return References(turns, RequestReference(self.questions))

    @property
    def references(self) -> References:
        return self.family[self.id]

    @property
    def reference(self) -> TurnReference:
        return self.references.turns

    @property
    def now(self) -> Snapshot:
        return self.reference.now

    def likes(self, habit: str) -> float:
        """Return the factor of an action's weight in this chat. Each chat leaves many actions out
        and favours a few, so that those few meet often (swarm testing)."""
        if self.site.has_faults and habit in WITHOUT_FAULTS:
            return 0
        if habit not in self._likes:
            self._likes[habit] = self.random.choice((0, 0, 1, 1, 4))
        return self._likes[habit]

    def happens(self, habit: str, chance: float) -> bool:
        return self.random.random() < chance * self.likes(habit)

    # --- rounds -------------------------------------------------------------------------------

    async def play_round(self, *actions: Action) -> None:
        """Take one to three actions at once, and check the chat. Raises `Broken`."""
        with self._explained():
            self._log.append("")
            chosen = [*actions] or self._choose()
            self.seen.update(action.__name__ for action in chosen)
            self.reference.round.is_alone = len(chosen) == 1
            await together(chosen)
            await self.check()
            await self.billing.check()
            await self.sidebars.check()

    def saved(self) -> Callable[[], None]:
        """Return a function that takes the chat back to now, as the restore of a backup does. The
        tools' effects and the people's decisions stay."""
        names = self.id, self.prefix
        family = {id: each.fork(each.turns.now) for id, each in self.family.items()}
        restores = [self.people.saved(), self.lives.saved(), self.billing.saved()]
        restores.append(self.sidebars.saved())

        def go_back() -> None:
            (self.id, self.prefix), self.family = names, family
            for restore in restores:
                restore()
            self.calls.begin_epoch()  # A model cannot know of the calls that came after the backup.
            self.note("The backup is restored.")

        return go_back

    async def finish(self) -> None:
        """Let all workers die, and check that the node ends what they have left."""
        with self._explained():
            await self.settle()

    async def settle(self) -> None:
        """As `finish`, within a round."""
        self.workers.clear()
        if self.now.is_deleted:
            await self.lives.restore()
        await self.wait_until(lambda now: now.state not in ("running", "waiting"))
        if self.now.state == "paused":
            await self.people.stop_as(None)
        # A new leader ends the draft that a fork has copied only once somebody asks for it.
        first = self.reference.copied if self.site.has_faults else 0
        await self.wait_until(lambda now: not any(at.is_unfinished for at in now.messages[first:]))
        self.reference.check_end()

    def _choose(self) -> list[Action]:
        now, random = self.now, self.random
        steps: dict[Action, float] = {worker.step: worker.urgency for worker in self.workers}
        if not now.messages:
            return [self.people.begin_chat, *[*steps][:1]]
        if now.is_deleted:
            return [self._one_of(self.lives.while_deleted() | dict.fromkeys(steps, 1))]
        if len(now.messages) > MESSAGES_MAX:
            return [self.lives.end]
        together = self.people.weights(self._only_asks)
        alone = self.people.outages() | self.pictures.alone()
        if not self._only_asks:
            together |= self._liked(self.staff.weights() | self.cues.weights())
            alone |= self._liked(self.people.alone() | self.staff.alone() | self.lives.alone())
            alone |= self._liked(self.lifetimes.alone() | self.cues.alone())
        weights = together | alone | steps
        weights |= {self.people.invite: 30} if self.people.lacks_member else {}
        actions = [self._one_of(weights) for _ in range(random.choice((1, 1, 1, 1, 2, 3)))]
        is_alone = [each for each in actions if each not in together and each not in steps]
        return is_alone[:1] or [*dict.fromkeys(actions)]

    def _liked(self, weights: dict[Action, float]) -> dict[Action, float]:
        scale = self.people.impatience if self.now.is_busy else 1
        return {action: at * scale * self.likes(action.__name__) for action, at in weights.items()}

    def _one_of(self, weights: dict[Action, float]) -> Action:
        return self.random.choices([*weights], [*weights.values()])[0]

    # --- for the actions ----------------------------------------------------------------------

    def name(self, prefix: str) -> str:
        return f"{prefix}{next(self._numbers)}"

    def word(self, kind: Kind) -> str:
        return f"{self.name('z' + kind)}x"

    def user_id(self, person: Person) -> str:
        """Several chats may share a site, and an erasure of a user reaches all of it."""
        return f"{person}-{self.prefix}"

    def note(self, event: str) -> None:
        """Add a line to the story that explains a broken rule."""
        self._log.append(event)

    def hire(self, question: str, request: Json, regeneration: str = "") -> Worker:
        if len(self.workers) >= WORKERS_MAX:
            idle = [each for each in self.workers if each.writer is None or each.writer.fence]
            self.workers.remove((idle or self.workers)[0])
        self.workers.append(worker := Worker(self, question, request, regeneration))
        return worker

    async def request(
        self,
        kind: str,
        person: Person,
        method: str,
        path: str,
        body: Json | None = None,
        *refusals: str,
        seq: int = 0,
        writer: Writer | None = None,
        key: str | None = None,
    ) -> Json:
        """As `call`, for a request that may change the chat. `seq` is the message that it names."""
        sent = self.reference.round
        if person is not None and "owner" not in (body or {}) and kind != "write":
            path += f"{'&' if '?' in path else '?'}user={self.user_id(person)}"
        told = await self.call(method, path, body, *refusals, key=key) or {}
        sent.requests.append(Request(kind, person, body or {}, told, seq, writer))
        return told

    async def call(
        self, method: str, path: str, body: Any = None, *refusals: str, key: str | None = None
    ) -> Any:
        """Send a request until it has a response, which is a success or one of `refusals`. A path
        that lacks the API's version is below the chat's."""
        key = key and f"{self.id}-{key}"
        for _ in range(ATTEMPTS_MAX):
            url = path if path.startswith("/v1/") else f"/v1/contexts/{self.id}{path}"
            status, response = await self.site.send(method, url, body, key)
            if path == LIVE and status == 200:
                (response,) = response["turns"]
                status = 503 if response["state"] == "unknown" else status
            if method != "GET":
                told = {name: at for name, at in (response or {}).items() if name in _LOGGED}
                self.note(f"{method} {path} {_brief(body)} -> {status} {told}")
            problem = (response or {}).get("window_error", {}).get("error")
            if status != 503 and problem not in ("unavailable", "outcome_unknown"):
                is_fine = (status < 300 and not problem) or response.get("error") in refusals
                require(is_fine, "STATUS", f"{method} {path} {body} got {status} {response}")
                return response
            self.reference.round.is_unsure |= method != "GET"
            await self.site.tick()
        raise Broken(f"STATUS: {method} {path} gets no response")

    # --- checks -------------------------------------------------------------------------------

    async def check(self) -> None:
        """Give the references all that has happened since the last check."""
        references = self.references
        turns, windows = references.turns, references.windows
        old, sent, new = turns.now, turns.round, await self.snapshot(self.id)
        if sent.purges:
            turns.check(new)
            self.calls.check(old, new, sent, turns.copied)
            references.requests = RequestReference(self.questions)
            references.windows = WindowReference()
            return
        sent.note_changes(old, new)
        if not (turns.has_strays or sent.is_unsure):
            references.requests.check(old, new, sent)
            check_lifetime(old, new, sent)
        for writer, seq, window in sent.windows:
            windows.check_any(window, old, new, f"the window of {writer.token}")
            if windows.may_inherit_trial and "is left out of this chat" in str(window):
                windows.tried.add(writer.question)
            if sent.is_alone and not turns.has_strays:
                windows.check_turn(writer, seq, window, new, self.questions, turns.origins)
            if not is_whole(window) or writer.question in windows.tried:
                sent.partial.append(window)
        turns.check(new)
        self.calls.check(old, new, sent, turns.copied)
        windows.note(old, new, sent)
        self.provider.check(new, sent)
        if not self.site.has_faults:
            await check_marks(self, old, new)
        if new.version != old.version and new.view and not self.site.has_faults:
            await self.check_window()
        if (sent.erased or sent.hidden or sent.withdraws) and not sent.erases_member:
            await self.lives.check_forks(old, new)

    async def check_window(self) -> Json:
        window = await self.call("GET", "/context")
        if window["version"] == self.now.version:  # The node may have given a turn up since.
            self.references.windows.check_current(window, self.now)
        return window

    async def snapshot(self, id: str) -> Snapshot:
        path = f"/v1/contexts/{id}"
        while True:
            view = await self.call("GET", path, None, "context_not_found")
            if "error" in view:
                return Snapshot()
            known = self.family[id].turns.now if id in self.family else Snapshot()
            if view == known.view and not known.is_busy:
                return known
            page = await self.call("GET", f"{path}/messages?branch=all&limit=1000")
            later = await self.call("GET", path) if self.site.has_faults else view
            if later["version"] == view["version"]:
                return known.next(view, page["messages"])

    async def wait_until(self, condition: Callable[[Snapshot], bool]) -> None:
        for _ in range(TICKS_MAX):
            await self.check()
            if condition(self.now):
                return
            for _ in range(4):
                await self.site.tick()
        raise Broken("ENDING: the node does not end a turn whose worker is gone")

    @contextmanager
    def _explained(self) -> Iterator[None]:
        try:
            yield
        except Broken as broken:
            if not hasattr(broken, "__notes__"):
                story = "\n".join(self._log[-60:])
                broken.add_note(f"{self.id} ({self.output.format})\n{story}\n{self.now}")
            raise


_LOGGED = "state", "token", "seq", "seqs", "stopped", "error", "head_seq", "answer", "hidden", "id"


def _brief(body: Json | None) -> str:
    long = "message", "messages", "answer"
    return str({name: words_in(at) if name in long else at for name, at in (body or {}).items()})
