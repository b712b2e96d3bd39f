"""Sends random operations of all kinds to a node over HTTP, and checks the promises after each.

Every message has a marker, a word that no other message has. Whatever a client derives from
messages, such as a summary, repeats their markers. So a search for the marker finds every copy of
an erased message.

To add a feature, add a method and its weight to `OPERATIONS`.
"""

import asyncio
import base64
import re
from collections import defaultdict
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from random import Random
from typing import Any

from yarl import URL

from context_node.state.shard.sharing import is_profile
from context_windows import tokens
from context_windows.formats.writing.cache_breakpoints import count_breakpoints, without_breakpoints
from context_windows.window.items import MESSAGE_OVERHEAD_TOKENS
from contextstore import AsyncStore
from support.api.http_api import Api
from support.media import png

Message = dict[str, Any]
Operation = Callable[[Any], Coroutine[Any, Any, None]]

MODELS = ("gpt-5.2", "claude-opus-4-7", "gpt-4")
POLICIES = (
    {"strategy": "last_n", "recall": {"when": "always"}},
    {"strategy": "last_n", "config": {"limit": 12}},
    {"strategy": "auto", "recall": {"when": "always"}},
    {"strategy": "semantic", "recall": {"when": "auto"}},
    {"strategy": "manual"},
    {"strategy": "skip_parts", "config": {"kinds": ["reasoning", "tool_call"]}},
    {"strategy": "last_n", "config": {"clear_tool_results": True, "clear_media": True}},
)
WORKERS: tuple[Message, ...] = (
    {"model": "gpt-5.2", "budget": 4_000, "instructions": "Answer in English."},
    {"model": "gpt-4", "budget": 500, "instructions": "Antworte auf Deutsch."},
    {"model": "claude-opus-4-7", "budget": 900, "instructions": None},
    {
        "model": "gpt-5.2",
        "budget": 700,
        "instructions": "Go.",
        "tools": [{"name": "f", "input_schema": {}}],
    },
)
"""The settings that calls carry. They are few, so that each comes again."""
TOPICS = (
    "The train to Oslo leaves from platform four.",
    "My locker at the swimming pool is the green one.",
    "मेरा ऑर्डर अभी तक नहीं आया है, कृपया जाँच करें।",
    "Die Rechnung für den Umzug kommt nächste Woche.",
)
"""The models count these very differently."""
TEXT_TOKENS_MAX = 150
COMPACTION = {"anthropic": {"type": "compaction"}}
THINKER = "claude-opus-5-5"
FOR_CLAUDE = f"/context?format=anthropic&model={THINKER}"
MARKER = re.compile(r"zq\d{4}x")
REFUSALS = frozenset(
    {"version_conflict", "version_gone", "unprocessable", "message_not_found", "turn_ended"}
)
"""Errors that a random request may deserve."""


class Chats:
    """The contexts of one run: a chat, its forks, and theirs. `settle` lets the node store, forget
    and archive what it has."""

    policies: Sequence[Message] = POLICIES

    def __init__(self, api: Api, store: AsyncStore, settle: Callable[[], Awaitable[None]]) -> None:
        self.api, self.store, self.settle = api, store, settle
        self.ids = ["chat"]
        self.erased: defaultdict[str, set[str]] = defaultdict(set)
        """Markers, by context."""
        self.hidden: dict[str, set[int]] = {"chat": set()}
        self.cleared = {"chat": 0}
        self.billed = 0
        """The cached tokens that answers have reported. The estimate for a stop has none."""
        self._open: set[tuple[str, str]] = set()
        """By context and id, the version of the last save of a message that was left open."""
        self._requests: dict[str, Any] = {}
        """By signature, what Claude had read when it thought."""
        self._numbers = iter(range(1_000, 10_000))
        self._random = Random()
        self._id = "chat"
        self._names = [""]
        """Those who ask in `talk`, one after the other. All other questions have no name."""

    async def begin(self, seed: int, **settings: Any) -> None:
        """Create the chat, with more messages than its window takes."""
        self._random = Random(seed)
        self._names = [*[""] * (seed % 11), "Ann", "Bob"] if seed % 2 else [""]
        drawn = {"model": self._random.choice(MODELS), "policy": self._random.choice(self.policies)}
        await self._ask("PUT", "", {**drawn, "token_budget": 800, **settings})
        await self._append({"role": "system", "content": f"Be brief. {self._marker()}"})
        for turn in range(8):
            await self.call_tool()
            await self.talk()
            if turn == 2 and seed % 8 == 7:  # A later summary would seldom leave the window.
                await self.compact_at_provider()

    async def step(self, seed: int) -> None:
        """Send the operation that `seed` stands for, and check the promises."""
        self._random = Random(seed)
        self._id = self._random.choice(self.ids)
        weights = self.operations()
        (operation,) = self._random.choices(list(weights), list(weights.values()))
        print(f"{seed}: {operation.__name__} in {self._id}")
        await operation(self)
        await self.check(self._id)
        usage = (await self.api.get("/v1/usage")).json
        assert usage["total"]["cache_read_tokens"] == self.billed

    def operations(self) -> dict[Operation, int]:
        return OPERATIONS

    # --- operations ---------------------------------------------------------------------------

    async def talk(self) -> None:
        self._names.append(name := self._names.pop(0))
        named = {"name": name} if name else {}
        await self._append({"role": "user", "content": self._text(), **named})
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
        """Begin an answer, perhaps beside the last one, and perhaps change the model."""
        message = {"id": self._marker()[2:], "role": "assistant", "content": self._text()}
        head = (await self._ask("GET", ""))["head_seq"]
        beside = {"replaces": head} if head > 1 and self._random.random() < 0.2 else {}
        assert await self._append({**message, "open": True}, **beside)
        self._open.add((self._id, message["id"]))
        if self._random.random() < 0.3:
            await self.change_model()
        if self._random.random() < 0.5:
            await self.go_on()

    async def go_on(self) -> None:
        """Continue an open message, wherever it stands by now."""
        if not (names := sorted(name for owner, name in self._open if owner == self._id)):
            return
        name, text = self._random.choice(names), self._random.choice(TOPICS) * 3
        self._open.remove((self._id, name))
        is_open = self._random.random() < 0.5
        before = (await self._ask("GET", f"/messages/by-id/{name}"))["parts"]
        whole = "".join(each["text"] for each in before) + text
        form = {"id": name, "role": "assistant", "content": whole, "open": is_open}
        saved = await self._append(form)
        assert saved or not before, "H1: only an erasure has sealed it"
        after = (await self._ask("GET", f"/messages/by-id/{name}"))["parts"]
        assert [each["text"] for each in after] == [each["text"] + text for each in before], "H1"
        if saved and is_open:
            self._open.add((self._id, name))

    async def leave_draft(self) -> None:
        """Save a draft that belongs to no turn. Another operation may erase it before its stop."""
        name, saved = self._marker()[2:], self._text()
        draft = {"id": name, "role": "assistant", "content": saved, "open": True}
        appended = await self._append({**draft, "metadata": {"unfinished": True}})
        path = f"/v1/contexts/{self._id}"
        await self._random.choice([Chats.talk, Chats.hide, Chats.change_model, Chats.erase])(self)
        assert (await self.api.call("POST", f"{path}/stop", {"seq": appended["seq"]})).status == 200
        ended = await self._ask("GET", f"/messages/by-id/{name}")
        if not ended.get("erased"):
            assert ended["parts"][0]["text"] == saved, "H9"
            assert ended["metadata"] == {"ending": "stopped"}, "H9"

    async def take_turn(self) -> None:
        """Let a turn pass, with other operations between its steps. They may stop it."""
        question, token = await self._begin_turn()
        for _ in range(self._random.randint(0, 2)):
            (call_id,) = await self._write_calls(token, 1)
            await self._run_call(token, call_id)
        progress = {"context_id": self._id, "token": token, "text": self._random.choice(TOPICS)}
        await self.api.call("POST", "/v1/live", {"turns": [progress]})
        await self._interrupt_turn()
        if self._random.random() < 0.7:
            await self._write(token, {"role": "assistant", "content": self._text()})
        await self._end_turns(question, token)

    async def ask_for_approval(self) -> None:
        """A turn pauses at two calls. Other operations come before and between the decisions."""
        question, asker = await self._begin_turn()
        ids, token = await self._write_calls(asker, 2), self._marker()[2:]
        await self._write(asker, pause=ids)
        approved = [id for id in ids if self._random.random() < 0.6]
        for id in ids:
            if self._random.random() < 0.5:
                await self._interrupt_turn()
            decision = {"call_id": id, "approved": id in approved, "reason": TOPICS[0]}
            body = {"decisions": [decision], "token": token, "hold_calls": True, "window": {}}
            told = await self._ask("POST", "/turns", body) or {}
            assert "token" not in told or id == ids[-1], "H11: a call has no decision yet"
        if "token" in told:
            assert [call["id"] for call in told.get("calls", ())] == approved, "H11"
            for id in approved:
                await self._run_call(token, id)
            await self._write(token, {"role": "assistant", "content": self._text()})
        await self._end_turns(question, token)

    async def regenerate(self) -> None:
        """Ask for another answer while a second question waits, which stays on the page."""
        question, first = await self._begin_turn()
        waiting, token = (await self._begin_turn())[0], self._marker()[2:]
        seq = (await self._ask("GET", f"/messages/by-id/{waiting}"))["seq"]
        await self._random.choice([Chats.send_picture, Chats.change_model, Chats.pause])(self)
        body = {"question": question, "regenerate": token, "token": token, "retry": True}
        assert "token" in await self._ask("POST", "/turns", {**body, "window": {}})
        await self._write(first, ending="stopped")
        (copy,) = [at for at in await self._history() if at.get("id", "").startswith(waiting)]
        if self._random.random() < 0.3:  # Either erasure must reach both.
            await self.erase(self._random.choice((seq, copy["seq"])))
        await self._interrupt_turn()
        if self._random.random() < 0.7:
            await self._write(token, {"role": "assistant", "content": self._text()})
        await self._end_turns(waiting, token)

    async def think_in_turn(self) -> None:
        """Claude thinks, perhaps while another question arrives."""
        question, token = await self._begin_turn()
        read = {"format": "anthropic", "model": THINKER}
        window, signature = (await self._write(token, window=read))["window"], token
        self._requests[signature] = _as_read(window, len(window["messages"]))
        await self._interrupt_turn()
        thinking = {"type": "thinking", "thinking": "Let me see.", "signature": signature}
        parts = [thinking, {"type": "text", "text": self._text()}]
        answer = {"role": "assistant", "content": parts, "metadata": {"model": THINKER}}
        await self._write(token, answer)
        await self._end_turns(question, token)

    async def ask_twice(self) -> None:
        """The answer to the first question comes after the second."""
        first, second = [
            await self._append({"role": "user", "content": self._text()}) for _ in "AB"
        ]
        answer = {"role": "assistant", "content": self._text()}
        late = await self._append(answer, window_version=first["version"])
        seqs = [each["seq"] for each in (await self._window())["messages"]]
        assert first["seq"] not in seqs or seqs.index(late["seq"]) < seqs.index(second["seq"])

    async def think(self) -> None:
        await self._append({"role": "user", "content": self._text()})
        window, signature = await self._ask("GET", FOR_CLAUDE), f"s{next(self._numbers)}"
        self._requests[signature] = _as_read(window, len(window["messages"]))
        thinking = {"type": "thinking", "thinking": "Let me see.", "signature": signature}
        parts = [thinking, {"type": "text", "text": self._text()}]
        answer = {"role": "assistant", "content": parts, "metadata": {"model": THINKER}}
        await self._append(answer, window_version=window["version"])

    async def report_usage(self) -> None:
        """It is counted once, whatever copies or erases the answer later."""
        count = self._random.randint(1, 50)
        usage = {"input_tokens": count, "cache_read_tokens": count, "output_tokens": 1}
        await self._append({"role": "user", "content": self._text()})
        if await self._append({"role": "assistant", "content": self._text(), "usage": usage}):
            self.billed += usage["input_tokens"]

    async def hide(self) -> None:
        hidden = self.hidden[self._id]
        if hidden and self._random.random() < 0.5:
            hidden.remove(seq := self._random.choice(sorted(hidden)))
            await self._ask("DELETE", f"/messages/{seq}/hidden")
        elif await self._ask("PUT", f"/messages/{(seq := await self._any_seq())}/hidden"):
            hidden.add(seq)

    async def clear(self) -> None:
        through = self._random.choice((0, await self._any_seq()))
        if await self._ask("PUT", "/cleared", {"through": through}):
            self.cleared[self._id] = through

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
        seen = _markers(
            [at for at in (await self._window())["messages"] if not quoted_contexts(at)]
        )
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
        budget, policy = self._random.choice((500, 800, 2_000)), self._random.choice(self.policies)
        await self._ask("PUT", "", {"token_budget": budget, "policy": policy})

    async def follow_policy(self) -> None:
        """Give up the chat's own budget for that of a named policy, which then changes."""
        for number, budget in enumerate(self._random.sample((500, 800, 2_000), 2)):
            policy = {"strategy": "auto", "token_budget": budget}
            assert (await self.api.call("PUT", "/v1/policies/live", policy)).status == 200
            if number == 0:
                await self._ask("PUT", "", {"policy": {"ref": "live"}, "follow_policy": True})
            await self.talk()
            assert (await self._window())["token_budget"] == budget

    async def step_as_worker(self) -> None:
        await self._work(self.store, self._random.choice(WORKERS))

    async def step_as_two_workers(self) -> None:
        """A second client has other settings, at the same time."""
        first, second = self._random.sample(WORKERS, 2)
        async with AsyncStore(self.api.server.url) as other:
            await asyncio.gather(self._work(self.store, first), self._work(other, second))
        await self._work(self.store, first)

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
            self.erased[made["id"]] = set(self.erased[self._id])
            self.hidden[made["id"]] = {
                seq for seq in self.hidden[self._id] if seq <= made["last_seq"]
            }
            self.cleared[made["id"]] = min(self.cleared[self._id], made["last_seq"])
            await self.check(made["id"])
            await self.check_copy(made["id"], made["version"], made["last_seq"])
            if made["last_seq"] and self._random.random() < 0.5:
                self._id = made["id"]
                await self.erase()

    async def erase(self, seq: int = 0) -> None:
        message = (await self._history("all"))[(seq or await self._any_seq()) - 1]
        # A provider's summary has the markers of earlier messages before its own.
        await self._erase(message["seq"], MARKER.findall(str(message))[-1:])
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
        """H2, W1, W2, W7, W8, W11, W12 and W22, and H8 for the present window."""
        path = f"/v1/contexts/{context_id}"
        context, window = [(await self.api.get(path + end)).json for end in ("", "/context")]
        history = (await self.api.get(f"{path}/messages?branch=all&limit=1000")).json["messages"]
        assert [each["seq"] for each in history] == [*range(1, context["last_seq"] + 1)], "H2"
        _check_budget(window, context["tokenizer"], context["model"])
        calls, results = _links(window["messages"])
        active = (await self.api.get(f"{path}/messages?limit=1000")).json["messages"]
        _, answered = _links([each for each in active if not each.get("hidden")])
        assert results <= calls and calls & answered <= results, "W2"
        settings = {name: context.get(name) for name in ("model", "instructions", "tools")}
        policy: Any = {name: value for name, value in context["policy"].items() if value}
        policy = {"ref": policy["ref"]} if "ref" in policy else policy
        chat = self.store.context(
            context_id, budget=context["token_budget"], policy=policy, **settings
        )
        patched = await chat.window("openai")
        window = (await self.api.get(f"{path}/context")).json  # The call may have refilled it.
        _check_filled((await self.api.get(f"{path}/context?explain=true")).json, context, history)
        is_shared = any(map(quoted_contexts, window["messages"]))  # No past window has that.
        query = "format=openai" + (
            "&explain=true" if is_shared else f"&at_version={window['version']}"
        )
        whole = await self.api.get(f"{path}/context?{query}")
        assert patched.messages == whole.json["messages"], "W8"
        assert not self.erased[context_id] & set(MARKER.findall(str(window))), "H8"
        self._check_hidden(context_id, active, window)
        marked = (await self.api.get(path + FOR_CLAUDE)).json
        self._check_thinking(marked)
        _check_labels(window, marked)
        marks = count_breakpoints([marked.get("system"), marked["messages"]])
        assert bool(marked["messages"]) <= marks <= 4, "W4"

    def _check_hidden(self, context_id: str, active: list[Message], window: Message) -> None:
        """W11. Unasked, only results and the summaries of a provider may be hidden."""
        # An entry of the user's profile is a message of its own, whichever words it repeats.
        items = [at for at in window["messages"] if not any(map(is_profile, quoted_contexts(at)))]
        shown = str({**window, "messages": items})
        for message in active:
            seq, cleared = message["seq"], self.cleared[context_id]
            is_cleared = seq <= cleared and message["role"] != "system" and message["parts"]
            if seq in self.hidden[context_id] or is_cleared:
                assert message.get("hidden"), f"W11: {seq}"
                own = MARKER.findall(str(message))[-1:]
                assert not own or own[0] not in shown, f"W11: the window has {seq}"
            elif message["parts"] and message.get("hidden"):
                is_derived = "'compaction'" in str(message) or message["role"] == "tool"
                assert is_derived or seq <= cleared, f"W11: {seq}"
        for each in window["messages"]:  # The newest revision is in the window.
            if each.get("id") and not each.get("shortened"):
                (stored,) = [one for one in active if one["seq"] == each["seq"]]
                assert each.get("revision") == stored.get("revision"), "H1"

    def _check_thinking(self, window: Message) -> None:
        """W7: Claude gets its thinking only behind the very request that it answered."""
        for position, message in enumerate(window["messages"]):
            for block in message["content"] if isinstance(message["content"], list) else ():
                if block["type"] == "thinking":
                    assert _as_read(window, position) == self._requests[block["signature"]], "W7"

    async def check_erased(self, context_id: str) -> None:
        """H8 for every read, and for every past window."""
        path = f"/v1/contexts/{context_id}"
        version = (await self.api.get(path)).json["version"]
        reads = ["", "/messages?branch=all&limit=1000", "/tail", "/export?branch=all"]
        reads += ["/ui/messages?limit=200", "/ui/tree"]
        reads += [f"/context?at_version={at}&explain=true" for at in range(version + 1)]
        reads += [
            f"/search?q={marker}+Oslo+ऑर्डर&branch=all" for marker in sorted(self.erased[context_id])
        ]
        for read in [*(path + each for each in reads), f"/v1/contexts?prefix={context_id}"]:
            response = await self.api.get(str(URL(read)))
            assert response.status == 200 or response.error in REFUSALS, (read, response.body)
            served = self.erased[context_id] & set(MARKER.findall(response.body.decode()))
            assert not served, f"H8: {read} has {served}"

    async def check_copy(self, fork_id: str, version: int, seq: int) -> None:
        """A new fork has one branch of its source with its past windows, and no other text."""
        path, branch = f"/v1/contexts/{fork_id}", list[Message]()
        history = await self._history("all")
        while seq:
            branch.insert(0, history[seq - 1])
            seq = branch[0].get("parent", seq - 1)
        copied = (await self.api.get(f"{path}/messages?limit=1000")).json["messages"]
        assert [each | {"hidden": 0} for each in copied] == [
            each | {"hidden": 0} for each in branch
        ]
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

    async def _erase(self, seq: int, markers: list[str]) -> None:
        await self._ask("DELETE", f"/messages/{seq}")
        self.erased[self._id].update(markers)

    async def _ask(self, method: str, path: str, body: Any = None) -> Any:
        """The JSON of the response; None if the request was refused for a good reason."""
        response = await self.api.call(method, f"/v1/contexts/{self._id}{path}", body)
        assert response.status < 300 or response.error in REFUSALS, response.body
        return response.json if response.status < 300 and response.body else None

    async def _append(self, message: Message, **more: Any) -> Any:
        return await self._ask("POST", "/messages", {"message": message, **more})

    async def _begin_turn(self) -> tuple[str, str]:
        """Return the id of a new question, and the token for its turn."""
        id, token = self._marker()[2:], self._marker()[2:]
        body = {"message": {"id": id, "role": "user", "content": self._text()}, "token": token}
        holds_calls = self._random.random() < 0.7
        told = await self._ask("POST", "/turns", {**body, "hold_calls": holds_calls, "window": {}})
        if "token" in told:
            assert told["window"]["messages"][-1]["role"] == "user", "H10"
        if "token" in told and self._random.random() < 0.5:
            found = [{"text": "A passage. " * self._random.randint(1, 40)}] * 2
            told = await self._write(token, passages=found, window={})
            blocks = [at for at in told["window"]["messages"] if "passages" in at["metadata"]]
            assert len(blocks) == bool(told["passages"]), "W10"
        return id, token

    async def _write(self, token: str, *messages: Message, **more: Any) -> Any:
        body = {"messages": messages or None, **more}
        told = await self._ask("POST", f"/turns/{token}/messages", body)
        assert not told or "window_error" not in told, told
        return told

    async def _write_calls(self, token: str, count: int) -> list[str]:
        """Let a turn's model call tools. Returns the ids of the calls."""
        ids = [f"c{next(self._numbers)}" for _ in range(count)]
        parts = [{"type": "tool_call", "tool_call_id": id, "name": "f", "input": {}} for id in ids]
        await self._write(token, {"role": "assistant", "parts": parts})
        return ids

    async def _run_call(self, token: str, id: str) -> None:
        """Start a call, and store its result. Other operations may come before either."""
        if self._random.random() < 0.3:
            await self._interrupt_turn()
        told = await self._write(token, start=[id])
        if not told or told["state"] != "running":
            return
        await self._interrupt_turn()
        result = {"role": "tool", "tool_call_id": id, "content": self._text()}
        await self._write(token, result, window={})
        for message in await self._history("all"):
            outcome = message["metadata"].get("outcomes", {}).get(id)
            assert outcome in (None, "unknown"), f"H11: {id} has started, but is {outcome}"

    async def _interrupt_turn(self) -> None:
        others = [Chats.change_model, Chats.change_policy, Chats.summarize, Chats.rebuild]
        others += [Chats.hide, Chats.clear, Chats.erase, Chats.switch, Chats.pin, Chats.pause]
        others += [Chats.send_picture, Chats.step_as_worker, Chats.answer_late]
        if (dice := self._random.random()) < 0.3:
            await self._begin_turn()
        elif dice < 0.8:
            await self._random.choice(others)(self)

    async def _end_turns(self, question: str, token: str) -> None:
        """Leave nothing that the node would end by itself, between two reads of a later check."""
        await self._ask("POST", "/stop", {})
        await self._write(token, ending="stopped")
        told = await self._ask("POST", "/turns", {"question": question})
        if told and "token" in told:  # After a switch, the question may have no answer.
            await self._write(told["token"], {"role": "assistant", "content": self._text()})
        assert (await self._ask("GET", ""))["turn"]["state"] not in ("running", "waiting"), "H10"

    async def _work(self, store: AsyncStore, settings: Message) -> None:
        """W12: a step gets the window for its own settings."""
        question, chat = (
            {"role": "user", "content": self._text()},
            store.context(self._id, **settings),
        )
        window = (await chat.step("parts", question, explain=True)).body
        for name, value in settings.items():
            assert window.get({"budget": "token_budget"}.get(name, name)) == value, f"W12: {name}"
        assert ("tools" in window) == ("tools" in settings), "W12: tools"
        _check_filled(window, await self._ask("GET", ""), await self._history("all"))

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


OPERATIONS: dict[Operation, int] = {
    Chats.talk: 6,
    Chats.call_tool: 2,
    Chats.answer_late: 3,
    Chats.stream: 3,
    Chats.go_on: 3,
    Chats.leave_draft: 2,
    Chats.take_turn: 4,
    Chats.ask_for_approval: 3,
    Chats.regenerate: 2,
    Chats.think_in_turn: 2,
    Chats.ask_twice: 1,
    Chats.think: 4,
    Chats.report_usage: 2,
    Chats.hide: 3,
    Chats.clear: 1,
    Chats.send_picture: 1,
    Chats.compact_at_provider: 1,
    Chats.summarize: 3,
    Chats.rebuild: 2,
    Chats.change_model: 4,
    Chats.change_policy: 2,
    Chats.follow_policy: 2,
    Chats.step_as_worker: 5,
    Chats.step_as_two_workers: 2,
    Chats.pin: 2,
    Chats.edit: 2,
    Chats.switch: 2,
    Chats.fork: 2,
    Chats.erase: 3,
    Chats.race: 2,
    Chats.pause: 2,
}
"""Each operation with its weight."""


def quoted_contexts(item: Message) -> dict[str, list[int]]:
    """The seqs that an item of a window quotes of other contexts."""
    return dict(item["metadata"].get("recalled", {}).get("other_contexts", {}))


def _check_budget(window: Message, tokenizer: str, model: str) -> None:
    """W1: no message costs more than the window says, by a fresh count for the context's model."""
    messages = window["messages"]
    preamble = window.get("instructions_tokens", 0) + window.get("tools_tokens", 0)
    assert window["used_tokens"] == preamble + sum(each["token_count"] for each in messages), "W1"
    assert window["over_budget"] == (window["used_tokens"] > window["token_budget"]), "W1"
    summaries = [at for at, each in enumerate(messages) if "'compaction'" in str(each["parts"])]
    for position, message in enumerate(messages):
        if position < max(summaries, default=0) and not message["token_count"]:
            continue  # The provider ignores what comes before its own summary.
        costs = tokens.count_parts(tokenizer, message["parts"], model)
        if "said_by" in message:
            label = {"type": "text", "text": f"<said_by {message['said_by']}>\n\n</said_by>"}
            costs = [*costs, *tokens.count_parts(tokenizer, [label], model)]
        fresh = MESSAGE_OVERHEAD_TOKENS + sum(costs)
        assert fresh <= message["token_count"], f"W1: {model} counts {fresh} for {message}"


def _check_labels(window: Message, request: Message) -> None:
    """W22: either each question has its sender's label, or all have one sender and none has."""
    asked = [each for each in window["messages"] if each["seq"] and each["role"] == "user"]
    names = [each.get("source", {}).get("members", {}).get("name") for each in asked]
    labels = [each["said_by"] for each in window["messages"] if "said_by" in each]
    if labels or len(set(names)) > 1:
        assert labels == [f"user ({name})" if name else "user" for name in names], "W22"
    if "'compaction'" not in str(window):  # Claude ignores what comes before its own summary.
        assert re.findall("<said_by (.*?)>", str(request["messages"])) == labels, "W22"


def _check_filled(window: Message, context: Message, history: list[Message]) -> None:
    """W12: a window that has lost messages for lack of room has what a compaction leaves, which is
    half of the target. Messages that it has lost for another reason count as if it had them."""
    states = {
        seq: each["state"]
        for each in window["explanation"]
        for seq in range(each["from_seq"], each["to_seq"] + 1)
    }
    has_limit = "limit" in context["policy"].get("config", {})
    lost = [each for each in history if each["parts"] and states.get(each["seq"]) == "evicted"]
    calls, _ = _links(history)
    # A result whose call was erased must leave with it (W2), however much room there is.
    lost = [each for each in lost if _links([each])[1] <= calls]
    if all(each.get("hidden") for each in lost) or has_limit or "'compaction'" in str(history):
        return
    size = window["used_tokens"]
    for message in history[: window["last_seq"]]:
        if states[message["seq"]] not in ("here", "evicted", "other_branch", "recalled"):
            costs = tokens.count_parts(window["tokenizer"], message["parts"], window["model"])
            size += MESSAGE_OVERHEAD_TOKENS + sum(
                costs or [message.get("erased", 0) * TEXT_TOKENS_MAX]
            )
    least = window["token_budget"] * context["target_ratio"] / 2
    if "recall" in context["policy"]:  # A block that has left since may have had three quarters.
        least /= 4
    assert size >= least, f"W12: {size} of {window['token_budget']} tokens, {context['policy']}"


def _as_read(window: Message, count: int) -> list[Any]:
    """What Claude reads of the system prompt and the first messages: blocks, without marks."""
    said = [{"content": window.get("system", [])}, *window["messages"][:count]]
    return [
        (each.get("role"), [{"type": "text", "text": content}] if type(content) is str else content)
        for each in without_breakpoints(said)
        for content in [each["content"]]
    ]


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
