"""Sends random operations of all kinds to a node over HTTP, and checks the promises after each.

Every message has a marker, a word that no other message has. Whatever a client derives from
messages, such as a summary, repeats their markers. So a search for the marker finds every copy of
an erased message.

To add a feature, add a method and its weight to `OPERATIONS`.
"""

import asyncio
import base64
import re
from collections.abc import Awaitable, Callable, Coroutine
from random import Random
from typing import Any

from yarl import URL

from context_node import tokens
from context_node.contexts.window.items import MESSAGE_OVERHEAD_TOKENS
from contextstore import AsyncStore
from support.media import png
from support.nodes.http_api import Api

Message = dict[str, Any]

MODELS = ("gpt-5.2", "claude-opus-4-7", "gpt-4")
POLICIES = (
    {"strategy": "last_n", "recall": {"when": "always"}},
    {"strategy": "last_n", "config": {"limit": 12}},
    {"strategy": "agent", "recall": {"when": "always"}},
    {"strategy": "manual"},
)
TOPICS = (
    "The train to Oslo leaves from platform four.",
    "My locker at the swimming pool is the green one.",
    "मेरा ऑर्डर अभी तक नहीं आया है, कृपया जाँच करें।",
    "Die Rechnung für den Umzug kommt nächste Woche.",
)
"""The models count these very differently."""
COMPACTION = {"anthropic": {"type": "compaction"}}
MARKER = re.compile(r"zq\d{4}x")
REFUSALS = frozenset({"version_conflict", "version_gone", "unprocessable", "message_not_found"})
"""Errors that a random request may deserve."""


class Chats:
    """The contexts of one run: a chat, its forks, and theirs. `settle` lets the node store, forget
    and archive what it has."""

    def __init__(self, api: Api, store: AsyncStore, settle: Callable[[], Awaitable[None]]) -> None:
        self.api, self.store, self.settle = api, store, settle
        self.ids = ["chat"]
        self.erased: set[str] = set()
        """Markers."""
        self._numbers = iter(range(1_000, 10_000))
        self._random = Random()
        self._id = "chat"

    async def begin(self, seed: int, **settings: Any) -> None:
        """Create the chat, with more messages than its window takes."""
        self._random = Random(seed)
        drawn = {"model": self._random.choice(MODELS), "policy": self._random.choice(POLICIES)}
        await self._ask("PUT", "", {**drawn, "token_budget": 800, **settings})
        await self._append({"role": "system", "content": f"Be brief. {self._marker()}"})
        for _ in range(8):
            await self.call_tool()
            await self.talk()

    async def step(self, seed: int) -> None:
        """Send the operation that `seed` stands for, and check the promises."""
        self._random = Random(seed)
        self._id = self._random.choice(self.ids)
        (operation,) = self._random.choices(list(OPERATIONS), list(OPERATIONS.values()))
        print(f"{seed}: {operation.__name__} in {self._id}")
        await operation(self)
        await self.check(self._id)

    # --- operations ---------------------------------------------------------------------------

    async def talk(self) -> None:
        await self._append({"role": "user", "content": self._text()})
        await self._append({"role": "assistant", "content": self._text()})

    async def call_tool(self) -> None:
        """Every second call waits for its result."""
        name = f"c{next(self._numbers)}"
        call = {"type": "tool_call", "tool_call_id": name, "name": "f"}
        await self._append({"role": "assistant", "parts": [{**call, "input": {"q": self._text()}}]})
        if self._random.random() < 0.5:
            await self._answer(name)

    async def answer_late(self) -> None:
        calls, results = _links(await self._history())
        if waiting := sorted(calls - results):
            await self._answer(self._random.choice(waiting))

    async def stream(self) -> None:
        """Begin an answer, or continue the open one, perhaps after a change of the model."""
        message = {"id": self._marker()[2:], "role": "assistant", "content": self._text()}
        saved = await self._append({**message, "open": True})
        if self._random.random() < 0.3:
            await self.change_model()
        delta = {"id": message["id"], "base_version": saved["version"]}
        changes = [{"path": ["content"], "text": self._random.choice(TOPICS) * 3}]
        is_open = self._random.random() < 0.5
        await self._ask("POST", "/deltas", {**delta, "changes": changes, "open": is_open})

    async def send_picture(self) -> None:
        content = base64.b64decode(png(300, 200)) + self._random.randbytes(20_000)
        url = f"data:image/png;base64,{base64.b64encode(content).decode()}"
        parts = [
            {"type": "text", "text": self._text()},
            {"type": "image_url", "image_url": {"url": url}},
        ]
        await self._append({"role": "user", "content": parts})

    async def compact_at_provider(self) -> None:
        """Claude summarizes the window, and the AI SDK stores that as a text."""
        seen = _markers(await self._window())
        summary = {
            "type": "text",
            "text": f"{' '.join(TOPICS)} {seen}",
            "providerMetadata": COMPACTION,
        }
        parts = [summary, {"type": "text", "text": self._text()}]
        await self._append({"id": self._marker()[2:], "role": "assistant", "parts": parts})

    async def summarize(self) -> None:
        messages = (await self._window())["messages"]
        own = [each for each in messages[1:] if each["seq"] or each.get("covers")]
        start = self._random.choice((0, self._random.randint(0, len(own))))
        if chosen := own[start : start + self._random.randint(1, 6)]:
            seqs = [seq for each in chosen for seq in each.get("covers") or [each["seq"]]]
            summary = {"role": "user", "content": f"{TOPICS[2]} {_markers(chosen)}"}
            body = {"covers": [min(seqs), max(seqs)], "replacement": [summary]}
            await self._ask("POST", "/compact", body)

    async def rebuild(self) -> None:
        await self._ask("POST", "/compact", {"rebuild": True})

    async def change_model(self) -> None:
        await self._ask("PUT", "", {"model": self._random.choice(MODELS)})

    async def change_policy(self) -> None:
        budget, policy = self._random.choice((500, 800, 2_000)), self._random.choice(POLICIES)
        await self._ask("PUT", "", {"token_budget": budget, "policy": policy})

    async def pin(self) -> None:
        method = self._random.choice(("PUT", "PUT", "DELETE"))
        await self._ask(method, f"/messages/{await self._any_seq()}/pin")

    async def edit(self) -> None:
        await self._append(
            {"role": "user", "content": self._text()}, replaces=await self._any_seq()
        )

    async def switch(self) -> None:
        relation = self._random.choice(("head", "through", "through"))
        await self._ask("PUT", "/branch", {relation: await self._any_seq()})

    async def fork(self) -> None:
        body = {"seq": await self._any_seq()} if self._random.random() < 0.7 else {}
        if made := await self._ask("POST", "/fork", body):
            self.ids.append(made["id"])
            await self.check(made["id"])
            await self.check_copy(made["id"], made["version"], made["last_seq"])

    async def erase(self, seq: int = 0) -> None:
        message = (await self._history("all"))[(seq or await self._any_seq()) - 1]
        await self._ask("DELETE", f"/messages/{message['seq']}")
        # A provider's summary has the markers of earlier messages before its own.
        self.erased.update(MARKER.findall(str(message))[-1:])
        for each in self.ids:
            await self.check(each)
            await self.check_erased(each)

    async def race(self) -> None:
        """Change the model while other requests count tokens."""
        others = self._random.sample((Chats.talk, Chats.rebuild, Chats.answer_late, Chats.pin), 2)
        await asyncio.gather(others[0](self), self.change_model(), self.talk(), others[1](self))

    async def pause(self) -> None:
        await self.settle()

    # --- promises -----------------------------------------------------------------------------

    async def check(self, context_id: str) -> None:
        """H2, W1, W2 and W8, and H8 for the present window."""
        path = f"/v1/contexts/{context_id}"
        context, window = [(await self.api.get(path + end)).json for end in ("", "/context")]
        history = (await self.api.get(f"{path}/messages?branch=all&limit=1000")).json["messages"]
        assert [each["seq"] for each in history] == [*range(1, context["last_seq"] + 1)], "H2"
        _check_budget(window, context["tokenizer"], context["model"])
        calls, results = _links(window["messages"])
        _, answered = _links((await self.api.get(f"{path}/messages?limit=1000")).json["messages"])
        assert results <= calls and calls & answered <= results, "W2"
        patched = await self.store.context(context_id).window("openai")
        query = f"format=openai&at_version={window['version']}"
        whole = await self.api.get(f"{path}/context?{query}")
        assert patched.messages == whole.json["messages"], "W8"
        assert not self.erased & set(MARKER.findall(str(window))), "H8"

    async def check_erased(self, context_id: str) -> None:
        """H8 for every read, and for every past window."""
        path = f"/v1/contexts/{context_id}"
        version = (await self.api.get(path)).json["version"]
        reads = ["", "/messages?branch=all&limit=1000", "/tail", "/export?branch=all"]
        reads += [f"/context?at_version={at}&explain=true" for at in range(version + 1)]
        reads += [f"/search?q={marker}+Oslo+ऑर्डर&branch=all" for marker in sorted(self.erased)]
        for read in [*(path + each for each in reads), "/v1/contexts"]:
            response = await self.api.get(str(URL(read)))
            assert response.status == 200 or response.error in REFUSALS, (read, response.body)
            served = self.erased & set(MARKER.findall(response.body.decode()))
            assert not served, f"H8: {read} has {served}"

    async def check_copy(self, fork_id: str, version: int, seq: int) -> None:
        """A new fork has one branch of its source with its past windows, and no other text."""
        path, branch = f"/v1/contexts/{fork_id}", list[Message]()
        history = await self._history("all")
        while seq:
            branch.insert(0, history[seq - 1])
            seq = branch[0].get("parent", seq - 1)
        assert (await self.api.get(f"{path}/messages?limit=1000")).json["messages"] == branch
        served = [(await self.api.get(f"{path}/export")).body]
        assert len(served[0].splitlines()) == len(branch)
        served.append((await self.api.get(f"{path}/messages?branch=all&limit=1000")).body)
        for at in range(version, -1, -3):
            own, others = [
                await self.api.get(f"/v1/contexts/{each}/context?at_version={at}&explain=true")
                for each in (fork_id, self._id)
            ]
            assert own.status == 200 or own.error == "version_gone", own.body
            served.append(own.body)
            if at < version and own.status == others.status == 200 and _is_on(others.json, branch):
                assert own.json["messages"] == others.json["messages"], "W5"
        foreign = set(MARKER.findall(str(served))) - set(MARKER.findall(str(branch)))
        assert not foreign, f"H8: the fork has {foreign}, which no erasure in its source reaches"

    # --- helpers ------------------------------------------------------------------------------

    async def _ask(self, method: str, path: str, body: Any = None) -> Any:
        """The JSON of the response; None if the request was refused for a good reason."""
        response = await self.api.call(method, f"/v1/contexts/{self._id}{path}", body)
        assert response.status < 300 or response.error in REFUSALS, response.body
        return response.json if response.status < 300 and response.body else None

    async def _append(self, message: Message, **more: Any) -> Any:
        return await self._ask("POST", "/messages", {"message": message, **more})

    async def _answer(self, call_id: str) -> None:
        await self._append({"role": "tool", "tool_call_id": call_id, "content": self._text()})

    async def _window(self) -> Any:
        return await self._ask("GET", "/context")

    async def _history(self, branch: str = "active") -> list[Message]:
        page = await self._ask("GET", f"/messages?branch={branch}&limit=1000")
        return list(page["messages"])

    async def _any_seq(self) -> int:
        return self._random.randint(1, (await self._ask("GET", ""))["last_seq"])

    def _marker(self) -> str:
        return f"zq{next(self._numbers)}x"

    def _text(self) -> str:
        return f"{self._random.choice(TOPICS) * self._random.randint(1, 3)} {self._marker()}"


OPERATIONS: dict[Callable[[Chats], Coroutine[Any, Any, None]], int] = {
    Chats.talk: 6,
    Chats.call_tool: 2,
    Chats.answer_late: 3,
    Chats.stream: 2,
    Chats.send_picture: 1,
    Chats.compact_at_provider: 1,
    Chats.summarize: 3,
    Chats.rebuild: 2,
    Chats.change_model: 4,
    Chats.change_policy: 2,
    Chats.pin: 2,
    Chats.edit: 2,
    Chats.switch: 2,
    Chats.fork: 2,
    Chats.erase: 3,
    Chats.race: 2,
    Chats.pause: 2,
}
"""Each operation with its weight."""


def _check_budget(window: Message, tokenizer: str, model: str) -> None:
    """W1: no message costs more than the window says, by a fresh count for the context's model."""
    messages = window["messages"]
    assert window["used_tokens"] == sum(message["token_count"] for message in messages), "W1"
    assert window["over_budget"] == (window["used_tokens"] > window["token_budget"]), "W1"
    summaries = [at for at, each in enumerate(messages) if "'compaction'" in str(each["parts"])]
    for position, message in enumerate(messages):
        if position < max(summaries, default=0) and not message["token_count"]:
            continue  # The provider ignores what comes before its own summary.
        costs = tokens.count_parts(tokenizer, message["parts"], model)
        fresh = MESSAGE_OVERHEAD_TOKENS + sum(costs)
        assert fresh <= message["token_count"], f"W1: {model} counts {fresh} for {message}"


def _is_on(window: Message, branch: list[Message]) -> bool:
    return any(each["seq"] == window["head_seq"] for each in branch)


def _links(messages: list[Message]) -> tuple[set[str], set[str]]:
    """The ids of the calls, and those of the results."""
    parts = [part for message in messages for part in message["parts"]]
    calls, results = (
        {part["tool_call_id"] for part in parts if part["type"] == kind}
        for kind in ("tool_call", "tool_result")
    )
    return calls, results


def _markers(source: object) -> str:
    return " ".join(dict.fromkeys(MARKER.findall(str(source))))
