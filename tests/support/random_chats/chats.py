"""Random users and workers of one chat, whose requests the two references check.

    chat = RandomChat(site, "chat", seed)
    for _ in range(100):
        await chat.play_round()
    await chat.finish()

The same workload runs on one node, on three, and in the simulation. Each is a `Site`.
"""

import itertools
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from random import Random
from typing import Any, Protocol

from support.random_chats.call_reference import Call, CallReference
from support.random_chats.turn_reference import (
    BROKEN,
    Broken,
    Json,
    Kind,
    Message,
    Reference,
    Snapshot,
    id_of,
    of_kind,
    require,
    words_in,
)
from support.random_chats.worker import LIVE, TAKEOVERS, Action, Worker, together
from support.turns.outputs import OUTPUTS, AiSdk, with_decisions

WORKERS_MAX = 4
"""Two that compete for the turn, and two that may be late."""
MESSAGES_MAX = 60
"""A longer chat is purged, so that its window has all messages."""
ATTEMPTS_MAX = TICKS_MAX = 2_000


class Site(Protocol):
    """The nodes that a chat talks to."""

    has_faults: bool
    """Whether a leader may die during a request."""

    async def send(self, method: str, path: str, body: Any, key: str | None) -> tuple[int, Any]:
        """Return the status and the JSON of a response. A lost response counts as 503."""

    async def tick(self) -> None:
        """Let about one of the node's ticks pass."""


class RandomChat:
    """A chat's user, and the workers that serve the user's requests."""

    def __init__(self, site: Site, id: str, seed: int) -> None:
        self.id, self.random = id, Random(seed)
        self.output = OUTPUTS[seed % len(OUTPUTS)]
        self.reference = Reference(site.has_faults)
        self.calls = CallReference()
        self.names_calls = self.output is not AiSdk or seed % 8 < 4
        """Whether pauses and decisions name their calls. Otherwise a page sends its message."""
        self.repeats_ids = self.output is not AiSdk and self.random.random() < 0.3
        """Whether the model numbers the calls of each response from 0, as some servers do."""
        self.workers: list[Worker] = []
        self.seen = Counter[str]()
        """How often each action was taken, and each state was told."""
        self._site = site
        self._numbers = itertools.count(1)
        self._requests: list[tuple[str, Json]] = []
        """Each request to begin a turn, with its question."""
        self._decisions: list[tuple[Json, dict[Call, bool]]] = []
        """Each request with decisions."""
        self._impatience = self.random.choice((0.15, 0.4, 1))
        """Scales how often the user interrupts. Only a patient one sees long runs of tools."""
        self._only_asks = seed % 5 == 3
        """Whether the user never takes anything back, so that each effect counts."""
        self._log: list[str] = []

    async def play_round(self, *actions: Action) -> None:
        """Take one to three actions at once, and check the chat. Raises `Broken`."""
        with self._explained():
            self._log.append("")
            await together([*actions] or self._choose())
            await self._check()

    def saved(self) -> Callable[[], None]:
        """Return a function that takes the user back to now, as the restore of a backup does. The
        tools' effects and the person's decisions stay."""
        id, reference, requests = (
            self.id,
            self.reference.fork(self.reference.now),
            [*self._requests],
        )

        def go_back() -> None:
            self.id, self.reference, self._requests = id, reference, requests
            self.calls.begin_epoch()  # A model cannot know of the calls that came after the backup.
            self.note("The backup is restored.")

        return go_back

    async def finish(self) -> None:
        """Let all workers die, and check that the node ends what they have left."""
        with self._explained():
            self.workers.clear()
            await self._wait_until(lambda now: now.state not in ("running", "waiting"))
            if self.reference.now.state == "paused":
                await self.stop()
            await self._wait_until(lambda now: not any(at.is_unfinished for at in now.messages))
            self.reference.check_end()

    def _choose(self) -> list[Action]:
        now, random = self.reference.now, self.random
        steps: list[Action] = [worker.step for worker in self.workers]
        random.shuffle(steps)
        if not now.messages:
            return [self.ask, *steps[:1]]
        if len(now.messages) > MESSAGES_MAX or random.random() < 0.01:
            # A stray request would create the chat again, or purge its successor.
            if self.reference.has_strays:
                return [self.fork]
            return [self.purge, *steps[:1]]
        has_tools = any(worker.running for worker in self.workers)
        if (alone := random.random()) < (0.12 if has_tools else 0.05):
            return [self.fork if alone < 0.01 else self.fall_silent]
        if now.state == "running" and alone > 0.94:
            return [self.crash]
        weights: dict[Action, float] = {
            self.ask: 8,
            self.edit: 1.5,
            self.regenerate: 2,
            self.stop: 1,
            self.stop_named: 1.5,
            self.clear: 0.5,
            self.erase: 1,
            self.hide: 0.3,
            self.append_note: 1,
        }
        if now.state in ("running", "paused", "failed", "abandoned"):
            weights = {action: weight * self._impatience for action, weight in weights.items()}
        weights |= {self.repeat: 3, self.switch: 2}
        if self._only_asks:
            weights = {self.ask: 8 if has_tools or now.state != "running" else 1, self.repeat: 1}
        weights |= {self.retry: 12 if now.broken_turn else 2}
        weights |= {self.take_over: 6} if now.state in ("running", "waiting", "abandoned") else {}
        weights |= {self.decide: 12} if now.state == "paused" else {}
        weights |= {self.decide_again: 1.5} if self._decisions else {}
        actions = [
            steps.pop()
            if steps and random.random() < (0.85 if self._only_asks else 0.7)
            else random.choices([*weights], [*weights.values()])[0]
            for _ in range(random.choice((1, 1, 1, 2, 2, 3)))
        ]
        self.seen.update(action.__name__ for action in actions)
        return [*dict.fromkeys(actions)]

    # --- the user -----------------------------------------------------------------------------

    async def ask(self, **fields: Any) -> None:
        question = self.word("q")
        if self.random.random() < 0.1:
            fields["if_busy"], self.reference.round.interrupts = "stop", True
        message = {"id": id_of(question), "role": "user", "content": question}
        self._requests.append((question, {"message": message, **fields}))
        self.reference.round.asked.append(question)
        await self._hire(*self._requests[-1]).begin(is_new=True)

    async def repeat(self) -> None:
        """A queue delivers a request again, or another tab waits for its answer."""
        if self._requests:
            await self._hire(*self._recent_request()).begin(only_waits=True)

    async def retry(self) -> None:
        """Send a request again, mostly that of the broken answer on the page."""
        turn = self.reference.now.broken_turn
        meant = [each for each in self._requests if id_of(each[0]) == turn]
        if meant and self.random.random() < 0.7:
            await self._hire(*self.random.choice(meant)).begin()
        elif self._requests:
            await self._hire(*self._recent_request()).begin()

    async def decide(self) -> None:
        """Approve or deny some of the calls at which the turn is paused, perhaps by a double click
        or in two tabs that disagree."""
        now, random = self.reference.now, self.random
        if not (undecided := self._undecided()):
            return
        chosen = random.sample(undecided, random.choice((1, len(undecided))))
        clicks = [{call: random.random() < 0.7 for call in chosen}]
        if (dice := random.random()) < 0.2:
            clicks.append({call: dice < 0.1 and approved for call, approved in clicks[0].items()})
        made = [(self._decision_request(now, click), click) for click in clicks]
        self._decisions += made
        await together([partial(self._deliver, *each) for each in made])

    async def decide_again(self) -> None:
        """A decision arrives once more, perhaps long after its pause."""
        await self._deliver(*self.random.choice(self._decisions[-4:]))

    async def append_note(self) -> None:
        note = self.word("n")
        self.reference.round.noted.append(note)
        body = {"message": {"role": "system", "content": note}}
        await self.call("POST", "/messages", body, key=self.name("key"))

    async def edit(self) -> None:
        if question := self._recent_question():
            self.reference.round.edited.append(question)
            self.reference.round.interrupts = True
            now = self.reference.now  # The page may show a copy, which has an id of its own.
            await self.ask(replaces=now.messages[now.questions[question] - 1].stored["id"])

    async def regenerate(self) -> None:
        if question := self._recent_question():
            request = {"question": id_of(question), "regenerate": self.name("again")}
            self._requests.append((question, request))
            await self._hire(question, request).begin(is_new=True)

    async def stop(self) -> None:
        self.reference.round.interrupts = self.reference.round.stops_all = True
        await self.call("POST", "/stop", {})

    async def stop_named(self) -> None:
        if question := self._recent_question():
            self.reference.round.interrupts = True
            self.reference.round.stopped.append(question)
            await self.call("POST", "/stop", {"turn": id_of(question)})

    async def switch(self) -> None:
        now = self.reference.now
        others = [each for each in now.messages if each not in now.page] or now.messages
        broken = [each for each in others if each.ending in BROKEN]
        if broken and self.random.random() < 0.5:  # The user may retry it once more.
            others = broken[-2:]
        body = {"through": self.random.choice(others[-6:]).seq}
        guard = {"if_version": now.version} if self._site.has_faults else {}
        self.reference.round.switches = True
        await self.call("PUT", "/branch", body | guard, "version_conflict", "message_not_found")

    async def clear(self) -> None:
        through = len(self.reference.now.messages)
        self.reference.round.cleared, self.reference.round.interrupts = through, True
        await self.call("PUT", "/cleared", {"through": through})

    async def hide(self) -> None:
        if question := self._recent_question():
            sent, seq = self.reference.round, self.reference.now.questions[question]
            sent.hidden, sent.interrupts = [*sent.hidden, seq], True
            await self.call("PUT", f"/messages/{seq}/hidden", {}, "message_not_found")

    async def erase(self) -> None:
        seq, sent = self.random.choice(self.reference.now.messages[-5:]).seq, self.reference.round
        sent.interrupts = True
        # A fork lacks the messages of other branches.
        told = await self.call("DELETE", f"/messages/{seq}", None, "message_not_found")
        sent.erased += [] if told and "error" in told else [seq]

    async def purge(self) -> None:
        self.reference.round.purges = True
        self._requests.clear()
        self._decisions.clear()
        await self.call("DELETE", "?purge=true", None, "context_not_found")

    async def fork(self) -> None:
        """Go on in a copy of the chat, whose turn has no worker. A long chat starts afresh."""
        is_long = len(self.reference.now.messages) > MESSAGES_MAX // 2
        made = None if is_long else await self.call("POST", "/fork", {}, key=self.name("key"))
        await self.finish()
        self.seen["fork"] += 1
        self.id = made["id"] if made else self.name(self.id.partition(".")[0] + ".")
        self.reference = self.reference.fork(await self._snapshot())
        asked = self.reference.now.questions
        self._requests = [each for each in self._requests if each[0] in asked]
        self._decisions.clear()
        self.calls.begin_epoch()

    async def fall_silent(self) -> None:
        """No worker is heard until the node gives the turn up. They may be alive all the same."""
        state = self.reference.now.state
        await self._wait_until(
            lambda now: now.state != state or state not in ("running", "waiting")
        )

    async def crash(self) -> None:
        """All workers fall silent, also those that wait, until one of their turns is offered."""
        for _ in range(TICKS_MAX):
            await self.take_over()
            is_taken = self.reference.round.begun
            if is_taken or self.reference.now.state not in ("running", "waiting"):
                return
            for _ in range(3):
                await self._site.tick()
            await self._check()

    async def take_over(self) -> None:
        offers = (await self.call("POST", TAKEOVERS, {"app": self.id}))["takeovers"]
        for offer in offers:
            asked = self.reference.now.messages[offer["question_seq"] - 1 :][:1]
            for question in of_kind(asked[0].words if asked else (), "q"):
                request = {"question": offer["question_seq"], "takeover": True}
                await self._hire(question, request, offer["data"]).begin()

    # --- helpers ------------------------------------------------------------------------------

    def name(self, prefix: str) -> str:
        return f"{prefix}{next(self._numbers)}"

    def word(self, kind: Kind) -> str:
        return f"{self.name('z' + kind)}x"

    def note(self, event: str) -> None:
        """Add a line to the story that explains a broken rule."""
        self._log.append(event)

    async def call(
        self, method: str, path: str, body: Any = None, *refusals: str, key: str | None = None
    ) -> Any:
        """Send a request until it has a response, which is a success or one of `refusals`."""
        key = key and f"{self.id}-{key}"
        for _ in range(ATTEMPTS_MAX):
            url = path if path in (LIVE, TAKEOVERS) else f"/v1/contexts/{self.id}{path}"
            status, response = await self._site.send(method, url, body, key)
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
            await self._site.tick()
        raise Broken(f"STATUS: {method} {path} gets no response")

    def _hire(self, question: str, request: Json, regeneration: str = "") -> Worker:
        if len(self.workers) >= WORKERS_MAX:
            idle = [each for each in self.workers if each.writer is None or each.writer.fence]
            self.workers.remove((idle or self.workers)[0])
        self.workers.append(worker := Worker(self, question, request, regeneration))
        return worker

    def _undecided(self) -> list[Call]:
        """Return the calls for which the page shows buttons."""
        now, waiting = self.reference.now, dict[str, Call]()
        path = now.path(now.turn_seq)
        for message in path:
            for part in message.tool_parts if message.turn == path[-1].turn else ():
                if part.result:
                    waiting.pop(part.id, None)
                else:
                    waiting[part.id] = self.calls.calls[part.call]
        return [call for call in waiting.values() if call.was_paused and call.accepted is None]

    def _decision_request(self, now: Snapshot, click: dict[Call, bool]) -> Json:
        by_id = {call.id: approved for call, approved in click.items()}
        if not self.names_calls:
            paused = now.messages[now.turn_seq - 1].stored
            parts = with_decisions(paused["parts"], by_id)
            answer = {"id": paused["id"], "role": "assistant", "parts": parts}
            return {"question": paused["id"], "answer": answer, "if_version": now.version}
        decisions = [{"call_id": id, "approved": approved} for id, approved in by_id.items()]
        # If ids come again, only the version tells which call the person has seen.
        return {"decisions": decisions, "if_version": now.version if self.repeats_ids else None}

    async def _deliver(self, request: Json, click: dict[Call, bool]) -> None:
        asker = next(iter(click)).writer
        await self._hire(asker.question, request, asker.regeneration).deliver(click)

    def _recent_request(self) -> tuple[str, Json]:
        return self.random.choice(self._requests[-self.random.choice((1, 1, 2, 3, 20)) :])

    def _recent_question(self) -> str | None:
        questions = [*self.reference.now.questions][-self.random.choice((1, 2, 4)) :]
        return self.random.choice(questions) if questions else None

    async def _check(self) -> None:
        old, sent = self.reference.now, self.reference.round
        self.reference.check(await self._snapshot())
        self.calls.check(old, self.reference.now, sent, self.reference.copied)

    async def _snapshot(self) -> Snapshot:
        while True:
            view = await self.call("GET", "", None, "context_not_found")
            if "error" in view:
                return Snapshot()
            page = await self.call("GET", "/messages?branch=all&limit=1000")
            if (await self.call("GET", ""))["version"] == view["version"]:
                messages = tuple(map(Message.parse, page["messages"]))
                turn = view.get("turn") or {"state": "", "seq": 0}
                head, version = view["head_seq"], view["version"]
                return Snapshot(messages, head, turn["state"], version, turn["seq"])

    async def _wait_until(self, condition: Callable[[Snapshot], bool]) -> None:
        for _ in range(TICKS_MAX):
            await self._check()
            if condition(self.reference.now):
                return
            for _ in range(3):
                await self._site.tick()
        raise Broken("ENDING: the node does not end a turn whose worker is gone")

    @contextmanager
    def _explained(self) -> Iterator[None]:
        try:
            yield
        except Broken as broken:
            if not hasattr(broken, "__notes__"):
                story = "\n".join(self._log[-60:])
                broken.add_note(f"{self.id} ({self.output.format})\n{story}\n{self.reference.now}")
            raise


_LOGGED = "state", "token", "seq", "stopped", "error", "head_seq", "answer"


def _brief(body: Json | None) -> str:
    long = "message", "messages", "answer"
    return str({name: words_in(at) if name in long else at for name, at in (body or {}).items()})
