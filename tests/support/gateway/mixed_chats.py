"""Takes random steps in the chats of some gateways, and checks what the model gets in each.

    chats = Chats(Random(seed), model)
    chats.step(gateways, store)

Each item has a word that no other has. So the words of a request say which items the model got.
"""

import json
import re
from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import count
from random import Random

from contextstore import Store
from support.gateway.gateways import WEATHER, Gateway, context_of, reference, user
from support.gateway.model_server import Json, Model, call, end, text

LIMIT = 2_000
"""The model's, in tokens."""
FITTING_CHARS = LIMIT
"""A chain that has never had more is sure to fit."""

_WORD = re.compile(r"\bw\d{4}\b")


@dataclass(eq=False)
class Item:
    word: str
    sent: Json
    """As a client has it in a whole history."""
    is_erased: bool = False


@dataclass(eq=False)
class Response:
    body: Json
    history: list[Item]
    """All items up to its last."""
    own: list[Item]
    options: Json
    """Those of its request."""

    @property
    def call_id(self) -> str | None:
        return self.body["output"][-1].get("call_id")  # type: ignore[no-any-return]


@dataclass(eq=False)
class Conversation:
    id: str
    items: list[Item] = field(default_factory=list)


class Chats:
    """What the store should have."""

    def __init__(self, random: Random, model: Model) -> None:
        self.responses: list[Response] = []
        self.conversations: list[Conversation] = []
        self.erased: list[Item] = []
        self.trimmed = 0
        """Number of requests in which the model lacked old items."""
        self._random, self._model = random, model
        self._words = (f"w{number:04}" for number in count())

    def step(self, gateways: Sequence[Gateway], store: Store) -> None:
        gateway, random = self._random.choice(gateways), self._random
        if not self.responses or random.random() < 0.03:
            return self._ask(gateway, [], [self._question()], {})
        if not self.conversations or random.random() < 0.02:
            created = gateway.http.post("/conversations", json={}).json()
            return self.conversations.append(Conversation(created["id"]))
        response = random.choice(random.choice([self.responses, self.responses[-2:]]))
        conversation = random.choice(self.conversations)
        steps = {
            lambda: self._follow(gateway, response): 8,
            lambda: self._follow(gateway, response, store=False): 1,
            lambda: self._send_history(gateway, response): 5,
            lambda: self._delete(gateway, response): 1,
            lambda: self._erase_answer(store, response): 1,
            lambda: self._converse(gateway, conversation): 4,
            lambda: self._add_item(gateway, conversation): 1,
            lambda: self._delete_item(gateway, conversation): 1,
        }
        return random.choices([*steps], [*steps.values()])[0]()

    def check_stored(self, gateway: Gateway, store: Store) -> None:
        """Responses and conversations have their items, and no branch has an erased one."""
        for response in self.responses:
            found = gateway.http.get(f"/responses/{response.body['id']}").json()
            assert _words(found["output"]) == _kept(response.own[-1:])
        for conversation in self.conversations:
            assert _words(self._listed(gateway, conversation)) == _kept(conversation.items)
        stored = [[*store.context(each.id).history(branch="all")] for each in store.list()]
        left = {item.word for item in self.erased} & {*_words(stored)}
        assert not left, left

    def _follow(self, gateway: Gateway, previous: Response, **options: object) -> None:
        options["previous_response_id"] = previous.body["id"]
        self._ask(gateway, previous.history, [self._reply(previous)], options)

    def _send_history(self, gateway: Gateway, previous: Response) -> None:
        """As the AI SDK does, in a chat of its own. It would not name what it has deleted."""
        is_own = not previous.options.keys() & {"previous_response_id", "conversation"}
        if is_own and not any(item.is_erased for item in previous.history):
            earlier = [item.sent for item in previous.history]
            self._ask(gateway, previous.history, [self._reply(previous)], {}, earlier)

    def _converse(self, gateway: Gateway, conversation: Conversation) -> None:
        options = {"conversation": conversation.id}
        self._ask(gateway, conversation.items, [self._question()], options)
        conversation.items = [*self.responses[-1].history]

    def _add_item(self, gateway: Gateway, conversation: Conversation) -> None:
        item, path = self._question(), f"/conversations/{conversation.id}/items"
        gateway.http.post(path, json={"items": [item.sent]}).raise_for_status()
        conversation.items.append(item)

    def _delete_item(self, gateway: Gateway, conversation: Conversation) -> None:
        if listed := self._listed(gateway, conversation):
            found = self._random.choice(listed)
            path = f"/conversations/{conversation.id}/items/{found['id']}"
            gateway.http.delete(path).raise_for_status()
            self._forget([item for item in conversation.items if [item.word] == _words(found)])

    def _delete(self, gateway: Gateway, response: Response) -> None:
        path = f"/responses/{response.body['id']}"
        gateway.http.delete(path).raise_for_status()
        assert gateway.http.get(path).status_code == 404
        self.responses.remove(response)
        self._forget([] if "conversation" in response.options else response.own)

    def _erase_answer(self, store: Store, response: Response) -> None:
        """Past the gateway, as the console does."""
        if response.call_id is None and not response.own[-1].is_erased:
            name, item_id = context_of(response.body), response.body["output"][-1]["id"]
            found = store.request("GET", f"/v1/contexts/{name}/messages/by-id/{item_id}")
            store.context(name).erase_message(found["seq"])
            self._forget(response.own[-1:])

    def _ask(
        self,
        gateway: Gateway,
        history: Sequence[Item],
        new: list[Item],
        options: Json,
        earlier: Sequence[Json] = (),
    ) -> None:
        random, word, rules = self._random, next(self._words), next(self._words)
        options = {**options, "instructions": rules, "tools": [WEATHER]}
        sent = [*earlier, *[item.sent for item in new]]
        if random.random() < 0.15:
            self._model.plays.append((500, {}) if random.random() < 0.5 else [text("A part")])
            assert gateway.post(sent, **options).status_code == 502
        is_call = "conversation" not in options and random.random() < 0.2
        answer = call("weather", json.dumps({"city": word})) if is_call else text(word)
        self._model.plays.append([answer, end("tool_calls" if is_call else "stop")])
        if random.random() < 0.5:
            body = gateway.ask(sent, **options)
        else:
            body = gateway.events(sent, **options)[-1]["response"]
        assert body["status"] == "completed"
        self._check_request(rules, [*history, *new])
        if options.get("store", True):
            output = body["output"][-1]
            own = [*new, Item(word, output if is_call else reference(output))]
            self.responses.append(Response(body, [*history, *own], own, options))

    def _check_request(self, rules: str, history: Sequence[Item]) -> None:
        first, *got = _words(self._model.requests[-1]["messages"])
        wanted = _kept(history)
        is_short = len(json.dumps([item.sent for item in history])) < FITTING_CHARS
        assert first == rules and got[-1] == wanted[-1], (got, wanted)
        assert got == [word for word in wanted if is_short or word in got], (got, wanted)
        self.trimmed += got != wanted

    def _reply(self, previous: Response) -> Item:
        if previous.call_id is None:
            return self._question()
        word = next(self._words)
        result = {"type": "function_call_output", "call_id": previous.call_id, "output": word}
        return Item(word, result)

    def _question(self) -> Item:
        word = next(self._words)
        return Item(word, user(word + " and so on" * self._random.choice([0, 5, 150])))

    def _listed(self, gateway: Gateway, conversation: Conversation) -> list[Json]:
        path = f"/conversations/{conversation.id}/items"
        page = gateway.http.get(path, params={"order": "asc", "limit": 100}).json()
        assert not page["has_more"]
        return [*page["data"]]

    def _forget(self, items: Sequence[Item]) -> None:
        for item in items:
            item.is_erased = True
        self.erased += items


def _words(value: object) -> list[str]:
    return _WORD.findall(json.dumps(value).replace("\\n", " "))


def _kept(items: Sequence[Item]) -> list[str]:
    return [item.word for item in items if not item.is_erased]
