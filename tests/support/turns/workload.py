"""Random users and workers of one chat, whose requests `reference.py` checks.

    chat = RandomChat(site, "chat", seed)
    for _ in range(100):
        await chat.play_round()
    await chat.finish()

The same workload runs on one node, on three, and in the simulation. Each is a `Site`.
"""

import asyncio
import itertools
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from random import Random
from typing import Any, Protocol

from support.turns.outputs import OUTPUTS, AiSdk, OpenAi
from support.turns.reference import (
    Broken,
    Json,
    Kind,
    Message,
    Origin,
    Reference,
    Snapshot,
    Writer,
    id_of,
    of_kind,
    require,
    words_in,
)

Action = Callable[[], Awaitable[None]]

LIVE = "/v1/live"
WORKERS_MAX = 3
"""Two that compete for the turn, and one that may be late."""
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
        self.reference = Reference(site.has_faults)
        self.output = OUTPUTS[seed % len(OUTPUTS)]
        self.workers: list[Worker] = []
        self.seen = Counter[str]()
        """How often each action was taken, and each state was told."""
        self._site = site
        self._numbers = itertools.count(1)
        self._requests: list[tuple[str, Json]] = []
        """Each request to begin a turn, with its question."""
        self._log: list[str] = []

    async def play_round(self) -> None:
        """Take one to three actions at once, and check the chat. Raises `Broken`."""
        with self._explained():
            self._log.append("")
            await _together(self._choose())
            self.reference.check(await self._snapshot())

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
        if (alone := random.random()) < 0.04:
            return [self.fork if alone < 0.01 else self.fall_silent]
        weights: dict[Action, float] = {
            self.ask: 8,
            self.repeat: 6,
            self.edit: 1.5,
            self.regenerate: 2,
            self.stop: 1,
            self.stop_named: 1.5,
            self.switch: 3,
            self.clear: 0.5,
            self.erase: 1,
        }
        actions = [
            steps.pop()
            if steps and random.random() < 0.7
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
        await self._hire(*self._requests[-1], is_new=True)

    async def repeat(self) -> None:
        """A queue delivers a request again, or the user retries it."""
        if self._requests:
            recent = self._requests[-self.random.choice((1, 2, 3, 20)) :]
            await self._hire(*self.random.choice(recent))

    async def edit(self) -> None:
        if question := self._recent_question():
            self.reference.round.edited.append(question)
            self.reference.round.interrupts = True
            await self.ask(replaces=id_of(question))

    async def regenerate(self) -> None:
        if question := self._recent_question():
            request = {"question": id_of(question), "regenerate": self.name("again")}
            self._requests.append((question, request))
            await self._hire(question, request, is_new=True)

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
        body = {"through": self.random.choice(others[-6:]).seq}
        guard = {"if_version": now.version} if self._site.has_faults else {}
        self.reference.round.switches = True
        await self.call("PUT", "/branch", body | guard, "version_conflict", "message_not_found")

    async def clear(self) -> None:
        through = len(self.reference.now.messages)
        self.reference.round.cleared, self.reference.round.interrupts = through, True
        await self.call("PUT", "/cleared", {"through": through})

    async def erase(self) -> None:
        seq, sent = self.random.choice(self.reference.now.messages[-5:]).seq, self.reference.round
        sent.interrupts = True
        # A fork lacks the messages of other branches.
        told = await self.call("DELETE", f"/messages/{seq}", None, "message_not_found")
        sent.erased += [] if told and "error" in told else [seq]

    async def purge(self) -> None:
        self.reference.round.purges = True
        self._requests.clear()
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

    async def fall_silent(self) -> None:
        """No worker is heard until the node gives the turn up. They may be alive all the same."""
        state = self.reference.now.state
        await self._wait_until(
            lambda now: now.state != state or state not in ("running", "waiting")
        )

    # --- helpers ------------------------------------------------------------------------------

    def name(self, prefix: str) -> str:
        return f"{prefix}{next(self._numbers)}"

    def word(self, kind: Kind) -> str:
        return f"{self.name('z' + kind)}x"

    async def call(
        self, method: str, path: str, body: Any = None, *refusals: str, key: str | None = None
    ) -> Any:
        """Send a request until it has a response, which is a success or one of `refusals`."""
        key = key and f"{self.id}-{key}"
        for _ in range(ATTEMPTS_MAX):
            url = path if path == LIVE else f"/v1/contexts/{self.id}{path}"
            status, response = await self._site.send(method, url, body, key)
            if path == LIVE and status == 200:
                (response,) = response["turns"]
                status = 503 if response["state"] == "unknown" else status
            if method != "GET":
                told = {name: at for name, at in (response or {}).items() if name in _LOGGED}
                self._log.append(f"{method} {path} {_brief(body)} -> {status} {told}")
            problem = (response or {}).get("window_error", {}).get("error")
            if status != 503 and problem not in ("unavailable", "outcome_unknown"):
                is_fine = (status < 300 and not problem) or response.get("error") in refusals
                require(is_fine, "STATUS", f"{method} {path} {body} got {status} {response}")
                return response
            self.reference.round.is_unsure |= method != "GET"
            await self._site.tick()
        raise Broken(f"STATUS: {method} {path} gets no response")

    async def _hire(self, question: str, request: Json, is_new: bool = False) -> None:
        if len(self.workers) >= WORKERS_MAX:
            idle = [each for each in self.workers if each.writer is None or each.writer.fence]
            self.workers.remove((idle or self.workers)[0])
        self.workers.append(worker := Worker(self, question, request))
        await worker.begin(is_new)

    def _recent_question(self) -> str | None:
        questions = [*self.reference.now.questions][-self.random.choice((1, 2, 4)) :]
        return self.random.choice(questions) if questions else None

    async def _snapshot(self) -> Snapshot:
        while True:
            view = await self.call("GET", "", None, "context_not_found")
            if "error" in view:
                return Snapshot()
            page = await self.call("GET", "/messages?branch=all&limit=1000")
            if (await self.call("GET", ""))["version"] == view["version"]:
                messages = tuple(map(Message.parse, page["messages"]))
                state = (view.get("turn") or {}).get("state", "")
                return Snapshot(messages, view["head_seq"], state, view["version"])

    async def _wait_until(self, condition: Callable[[Snapshot], bool]) -> None:
        for _ in range(TICKS_MAX):
            self.reference.check(await self._snapshot())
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


class Worker:
    """Serves one request of the user, one step at a time."""

    def __init__(self, chat: RandomChat, question: str, request: Json) -> None:
        self.writer: Writer | None = None
        self._chat, self._random = chat, chat.random
        self._question, self._request, self._token = question, request, chat.name("token")
        self._regeneration = question, request.get("regenerate", "")
        self._output: OpenAi = chat.output(chat.name("answer"))
        self._read = {"window": {"format": self._output.format}}
        self._calls: list[str] = []
        self._text = ""
        """What the model has said in its present call."""
        self._shown: list[Json] | None = None
        """The draft as the user has seen it."""
        self._has_window = self._is_stopped = False
        self._draft_seq = 0
        self._writes: list[tuple[Json, str]] = []

    async def begin(self, is_new: bool = False) -> None:
        chat, sent = self._chat, self._chat.reference.round
        body = {**self._request, "token": self._token, "answer": self._output.first_form()}
        body = {name: value for name, value in body.items() if value is not None}
        body |= self._read if self._random.random() < 0.7 else {}
        # An erased or cleared question cannot be answered, and a purged one cannot be found.
        refusals = ["version_conflict", "context_not_found", "message_not_found"]
        if is_new and "message" in body and not chat.reference.has_strays:
            refusals = refusals[:1] if sent.interrupts else []
        if "regenerate" in body:
            sent.interrupts = True
            sent.regenerated += [self._regeneration] * is_new
        told = await self._send("/turns?create=true", body, refusals)
        chat.seen[f"begin: {told.get('state', 'refused')}"] += 1
        if "token" in told:
            self._take_turn(told, is_new)
        elif told.get("state") in ("waiting", "running"):
            named = {name: body[name] for name in ("regenerate",) if name in body}
            self._request = {"question": id_of(self._question), **named}
        else:
            if told.get("state") == "completed":
                sent.answered.append((self._question, words_in(told["answer"])))
            self._leave()

    async def step(self) -> None:
        weights: dict[Action, float] = {self._die: 0.4}
        if self.writer is None:
            weights |= {self.begin: 5}
        elif self._is_stopped:
            weights |= {self._hand_in: 3, self._run_tools if self._calls else self._answer: 3}
        elif self._calls:
            weights |= {self._run_tools: 8, self._pause: 1, self._fail: 0.7, self._report: 1}
        elif not self._has_window:
            weights |= {self._read_window: 8, self._fail: 0.5}
        else:
            weights |= {self._stream: 4, self._call_tools: 4, self._answer: 4, self._fail: 1.5}
        weights |= {self._send_again: 0.5} if self._writes else {}
        (action,) = self._random.choices([*weights], [*weights.values()])
        self._chat.seen[action.__name__.lstrip("_")] += 1
        await action()

    def _take_turn(self, told: Json, is_new: bool) -> None:
        sent = self._chat.reference.round
        seq = told.get("seq") or told["messages"][-1]["seq"]
        self.writer = Writer(self._token, self._question, seq, self._regeneration[1])
        sent.begun.append(self.writer)
        if "regenerate" not in self._request:
            sent.retried += [self._question] * (not is_new)
        elif not is_new:
            sent.regenerated.append(self._regeneration)
        # A turn that goes on after a pause or a failure may have calls that are still open.
        parts = [part for each in told["messages"] for part in each["parts"]]
        named = of_kind([word for part in parts for word in dict.fromkeys(words_in(part))], "c")
        self._calls = [] if "seq" in told else [at for at in named if named.count(at) == 1]
        self._note(told)

    async def _read_window(self) -> None:
        await self._write({}, reads=True)

    async def _stream(self) -> None:
        assert self.writer is not None
        offset, text, part = len(self._text), self._say("a") + " ", self._output.text_part()
        self._text += text
        (draft,) = self._output.draft(self._text)
        if self.writer.fence is None:
            self._shown = [draft | {"open": False}]
        if part is None or self._random.random() < 0.2:
            await self._write({"messages": [draft]})
        else:
            await self._report(text=text, offset=offset, part=part)

    async def _report(self, **progress: Any) -> None:
        progress |= {"seq": self._draft_seq} if self._draft_seq else {}
        progress |= {"context_id": self._chat.id, "token": self._token}
        told = await self._send(LIVE, {"turns": [progress]}, [])
        if told["state"] == "running":
            self._note({**told, "messages": []})
        else:
            self._note_end(told["state"])

    async def _call_tools(self) -> None:
        self._calls = [self._say("c") for _ in range(self._random.choice((1, 1, 2, 3)))]
        text, self._text, self._shown, self._has_window = self._text, "", None, False
        await self._write({"messages": self._output.calls(text, self._calls)}, self._calls)

    async def _run_tools(self) -> None:
        """Store some results in one request, or in several at once."""
        assert self.writer is not None
        self._random.shuffle(self._calls)
        count = self._random.randint(1, len(self._calls))
        done, self._calls = self._calls[:count], self._calls[count:]
        is_apart = count > 1 and self._random.random() < 0.5 and type(self._output) is not AiSdk

        def storing(calls: list[str]) -> Action:
            outputs = {call: self._say("r") for call in calls}
            body = {"messages": self._output.results(outputs)}
            reads = not (self._calls or is_apart) and self._random.random() < 0.7
            return lambda: self._write(body, [*outputs.values()], reads)

        await _together([storing([call]) for call in done] if is_apart else [storing(done)])

    async def _answer(self) -> None:
        word, reason = self._say("a"), self._random.choice(("stop",) * 9 + ("length",))
        body = {"messages": self._output.answer(self._text + word), "finish_reason": reason}
        await self._write(body, [word])

    async def _fail(self) -> None:
        await self._write({"ending": "failed"})

    async def _pause(self) -> None:
        assert self.writer is not None
        self.writer.may_be_stopped = True  # by a question that is waiting
        await self._write({"pause": True})

    async def _hand_in(self) -> None:
        await self._write({"ending": "stopped", "messages": self._shown})
        self._leave()

    async def _send_again(self) -> None:
        """The network delivers an earlier write once more."""
        body, key = self._random.choice(self._writes)
        await self._send(f"/turns/{self._token}/messages", body, ["turn_ended"], key)

    async def _die(self) -> None:
        self._leave()

    async def _write(self, body: Json, words: list[str] | None = None, reads: bool = False) -> None:
        assert self.writer is not None
        body, key = body | (self._read if reads else {}), self._chat.name("key")
        told = await self._send(f"/turns/{self._token}/messages", body, ["turn_ended"], key)
        if "error" in told:
            return self._note_end(told["details"]["state"])
        state = told["state"]
        self._writes += [(body, key)] if words else []
        ending = state if state in ("completed", "length") else None
        self._chat.reference.round.stored += [(word, ending) for word in words or ()]
        if state != "running":
            return self._note_end(state)
        self.writer.results += of_kind(words or (), "r")
        self._note(told)

    async def _send(
        self, path: str, body: Json, refusals: list[str], key: str | None = None
    ) -> Any:
        """Send a request, sometimes twice: at once, or as if the first response was lost."""
        responses, reference = [], self._chat.reference
        if self.writer and "regenerate" in self._request:
            # A regeneration that is revived takes the earlier answer off the page again.
            own = reference.now.messages[self.writer.seq - 1 :][:1]
            if own and own[0].ending == "abandoned":
                reference.round.regenerated.append(self._regeneration)

        async def send() -> None:
            responses.append(await self._chat.call("POST", path, body, *refusals, key=key))

        if (dice := self._random.random()) < 0.05:
            await send()
        await _together([send] * (1 + (dice > 0.95)))
        # Only the first of two responses may have had the token.
        return next((each for each in responses[::-1] if "token" in each), responses[-1])

    def _say(self, kind: Kind) -> str:
        assert self.writer is not None
        word, writer = self._chat.word(kind), self.writer
        self._chat.reference.origins[word] = Origin(writer, writer.read, writer.fence is not None)
        return word

    def _note(self, told: Json) -> None:
        assert self.writer is not None
        self._draft_seq = told.get("seq", 0)
        seqs = [self._draft_seq, *[each["seq"] for each in told["messages"]]]
        self.writer.seq = max(self.writer.seq, *seqs)
        if "window" in told and not self._calls:
            words, self._has_window = words_in(told["window"]), True
            self.writer.read = frozenset(words)
            self._chat.reference.round.windows.append((self.writer, self.writer.seq, words))

    def _note_end(self, state: str) -> None:
        assert self.writer is not None
        self._chat.seen[f"write: {state}"] += 1
        if state == "stopped":
            self._is_stopped = True
            self._chat.reference.round.told_stopped.append(self.writer)
        else:
            self.writer.may_be_stopped = True
            self._leave()

    def _leave(self) -> None:
        if self in self._chat.workers:
            self._chat.workers.remove(self)


_LOGGED = "state", "token", "seq", "stopped", "error", "head_seq", "answer"


def _brief(body: Json | None) -> str:
    long = "message", "messages", "answer"
    return str({name: words_in(at) if name in long else at for name, at in (body or {}).items()})


async def _together(actions: list[Action]) -> None:
    """Run actions concurrently, and raise the first error once all have ended."""
    for outcome in await asyncio.gather(*[each() for each in actions], return_exceptions=True):
        if isinstance(outcome, BaseException):
            raise outcome
