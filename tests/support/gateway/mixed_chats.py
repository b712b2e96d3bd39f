"""Takes random steps in the chats of some gateways, and checks what the model gets in each.

    chats = Chats(Random(seed), model, keys)
    chats.step(gateways, store)

Each item has a word that no other has. So the words of a request say which items the model got.
Each chat belongs to one of two API keys, and to one of two users or at first to none.
"""

import json
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import count
from random import Random

from contextstore import Store
from support.gateway.gateways import WEATHER, Gateway, context_of, error_of, reference, user
from support.gateway.model_server import Json, Model, call, end, text

LIMIT = 2_000
"""The model's, in tokens."""
FITTING_CHARS = LIMIT
"""A chain that has never had more is sure to fit."""
TENANTS, USERS = ("acme", "other"), ("ana", "ben")
"""A tenant's key has its name and a colon as its prefix."""

_WORD = re.compile(r"\bw\d{4}\b")
_VALUES = re.compile(r"\[Values from tools[^]]*](?:\\n\w+: w\d{4}(?:, w\d{4})*)*")
"""The list in which the strategy `agent` keeps the words of calls and results that have left."""


@dataclass(eq=False)
class Owner:
    """Of one context."""

    tenant: str
    user: str | None = None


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
    owner: Owner
    source: str | None
    """The conversation that it is in, or that its chain is a fork of."""

    @property
    def context(self) -> str:
        return f"{self.owner.tenant}:{context_of(self.body)}"

    @property
    def call_id(self) -> str | None:
        return self.body["output"][-1].get("call_id")  # type: ignore[no-any-return]


@dataclass(eq=False)
class Conversation:
    id: str
    owner: Owner
    items: list[Item] = field(default_factory=list)


class Chats:
    """What the store should have."""

    def __init__(self, random: Random, model: Model, keys: Mapping[str, str]) -> None:
        """`keys` has one for each tenant."""
        self.responses: list[Response] = []
        self.conversations: list[Conversation] = []
        self.erased: list[Item] = []
        self.trimmed = 0
        """Number of requests in which the model lacked old items."""
        self._random, self._model = random, model
        self._keys = keys
        self._words = (f"w{number:04}" for number in count())

    def step(self, gateways: Sequence[Gateway], store: Store) -> None:
        """The key of `store` has no prefix."""
        gateway, random = self._random.choice(gateways), self._random
        owner = Owner(random.choice(TENANTS))
        if not self.responses or random.random() < 0.03:
            return self._ask(gateway, owner, [], [self._question()], {})
        if not self.conversations or random.random() < 0.02:
            created = self._as(gateway, owner).http.post("/conversations", json={}).json()
            return self.conversations.append(Conversation(created["id"], owner))
        response = random.choice(random.choice([self.responses, self.responses[-2:]]))
        conversation = random.choice(self.conversations)
        steps = {
            lambda: self._follow(gateway, response): 8,
            lambda: self._follow(gateway, response, store=False): 1,
            lambda: self._send_history(gateway, response): 5,
            lambda: self._intrude(gateway, response): 2,
            lambda: self._delete(gateway, response): 1,
            lambda: self._erase_answer(store, response): 1,
            lambda: self._converse(gateway, conversation): 4,
            lambda: self._add_item(gateway, conversation): 1,
            lambda: self._delete_item(gateway, conversation): 1,
            lambda: self._delete_conversation(gateway, conversation): 0.3,
        }
        return random.choices([*steps], [*steps.values()])[0]()

    def check_stored(self, gateway: Gateway, store: Store) -> None:
        """Responses and conversations have their items and their users, and no export has an
        erased word."""
        for response in self.responses:
            http = self._as(gateway, response.owner).http
            found = http.get(f"/responses/{response.body['id']}").json()
            assert _words(found["output"]) == _kept(response.own[-1:])
            assert (
                store.context(response.context).info().metadata.get("user") == response.owner.user
            )
        for conversation in self.conversations:
            assert _words(self._listed(gateway, conversation)) == _kept(conversation.items)
        stored = [[*store.export(f"{tenant}:")] for tenant in TENANTS]
        left = {item.word for item in self.erased} & {*_words(stored)}
        assert not left, left

    def _as(self, gateway: Gateway, owner: Owner) -> Gateway:
        gateway.http.headers["Authorization"] = f"Bearer {self._keys[owner.tenant]}"
        return gateway

    def _follow(self, gateway: Gateway, previous: Response, **options: object) -> None:
        options["previous_response_id"] = previous.body["id"]
        # A child of a conversation's response is in a fork.
        owner = replace(previous.owner) if "conversation" in previous.options else previous.owner
        reply = self._reply(previous)
        self._ask(gateway, owner, previous.history, [reply], options, source=previous.source)

    def _send_history(self, gateway: Gateway, previous: Response) -> None:
        """As the AI SDK does, in a chat of its own. It would not name what it has deleted."""
        is_own = not previous.options.keys() & {"previous_response_id", "conversation"}
        if is_own and not any(item.is_erased for item in previous.history):
            earlier, new = [item.sent for item in previous.history], [self._reply(previous)]
            self._ask(gateway, previous.owner, previous.history, new, {}, earlier)

    def _intrude(self, gateway: Gateway, response: Response) -> None:
        """Another user, and the same user with another key, reach no model and store nothing."""
        owner, item, asked = response.owner, self._reply(response), len(self._model.requests)
        body = {"previous_response_id": response.body["id"], "store": self._random.random() < 0.8}
        stranger = Owner(TENANTS[owner.tenant == TENANTS[0]])
        refused = self._as(gateway, stranger).post([item.sent], user=owner.user, **body)
        assert error_of(refused) == (400, "previous_response_not_found")
        if owner.user:
            other = USERS[owner.user == USERS[0]]
            refused = self._as(gateway, owner).post([item.sent], user=other, **body)
            assert error_of(refused) == (400, "user_mismatch")
        assert len(self._model.requests) == asked
        self._forget([item])

    def _converse(self, gateway: Gateway, conversation: Conversation) -> None:
        options, new = {"conversation": conversation.id}, [self._question()]
        owner = conversation.owner
        self._ask(gateway, owner, conversation.items, new, options, source=conversation.id)
        conversation.items = [*self.responses[-1].history]

    def _add_item(self, gateway: Gateway, conversation: Conversation) -> None:
        item, path = self._question(), f"/conversations/{conversation.id}/items"
        http = self._as(gateway, conversation.owner).http
        http.post(path, json={"items": [item.sent]}).raise_for_status()
        conversation.items.append(item)

    def _delete_item(self, gateway: Gateway, conversation: Conversation) -> None:
        if listed := self._listed(gateway, conversation):
            found = self._random.choice(listed)
            path = f"/conversations/{conversation.id}/items/{found['id']}"
            gateway.http.delete(path).raise_for_status()
            self._forget([item for item in conversation.items if [item.word] == _words(found)])

    def _delete_conversation(self, gateway: Gateway, conversation: Conversation) -> None:
        http = self._as(gateway, conversation.owner).http
        http.delete(f"/conversations/{conversation.id}").raise_for_status()
        gone = [each for each in self.responses if each.source == conversation.id]
        self._forget([*conversation.items, *[item for each in gone for item in each.own]])
        self.responses = [each for each in self.responses if each not in gone]
        self.conversations.remove(conversation)

    def _delete(self, gateway: Gateway, response: Response) -> None:
        path, http = f"/responses/{response.body['id']}", self._as(gateway, response.owner).http
        http.delete(path).raise_for_status()
        assert http.get(path).status_code == 404
        self.responses.remove(response)
        self._forget([] if "conversation" in response.options else response.own)
        self._forget([Item(response.options["instructions"], {})])

    def _erase_answer(self, store: Store, response: Response) -> None:
        """Past the gateway, as the console does. Forks have copies."""
        if response.call_id is None and not response.own[-1].is_erased:
            item_id = response.body["output"][-1]["id"]
            for fork in store.context(response.context).erase_message(item_id).forks:
                store.context(fork).erase_message(item_id)
            self._forget(response.own[-1:])

    def _ask(
        self,
        gateway: Gateway,
        owner: Owner,
        history: Sequence[Item],
        new: list[Item],
        options: Json,
        earlier: Sequence[Json] = (),
        source: str | None = None,
    ) -> None:
        random, word, rules = self._random, next(self._words), next(self._words)
        named = random.choice([None, None, owner.user or random.choice(USERS)])
        options = {**options, "instructions": rules, "tools": [WEATHER], "user": named}
        sent, is_stored = [*earlier, *[item.sent for item in new]], options.get("store", True)
        self._as(gateway, owner)
        if new[-1].sent.get("role") == "user" and random.random() < 0.1:
            self._be_refused(gateway, earlier, options)
        if has_key := is_stored and random.random() < 0.3:
            gateway.http.headers["Idempotency-Key"] = word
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
        if has_key:
            assert gateway.events(sent, **options)[-1]["response"] == body
            del gateway.http.headers["Idempotency-Key"]
        self._check_request(rules, [*history, *new])
        if is_stored:
            output, owner.user = body["output"][-1], owner.user or named
            own = [*new, Item(word, output if is_call else reference(output))]
            self.responses.append(Response(body, [*history, *own], own, options, owner, source))

    def _be_refused(self, gateway: Gateway, earlier: Sequence[Json], options: Json) -> None:
        item = self._question()
        self._model.plays.extend([(400, {})] * 2)  # The gateway may try a smaller window.
        assert error_of(gateway.post([*earlier, item.sent], **options)) == (400, "upstream_refused")
        self._model.plays.clear()
        self._forget([item])

    def _check_request(self, rules: str, history: Sequence[Item]) -> None:
        sent, wanted = json.dumps(self._model.requests[-1]["messages"]), _kept(history)
        assert {*_words(" ".join(_VALUES.findall(sent)))} <= {*wanted}, sent
        first, *got = _words(_VALUES.sub("", sent))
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
        return Item(word, user(word + " and so on" * self._random.choice([0, 5, 100])))

    def _listed(self, gateway: Gateway, conversation: Conversation) -> list[Json]:
        path = f"/conversations/{conversation.id}/items"
        http = self._as(gateway, conversation.owner).http
        page = http.get(path, params={"order": "asc", "limit": 100}).json()
        assert not page["has_more"]
        return [*page["data"]]

    def _forget(self, items: Sequence[Item]) -> None:
        for item in items:
            item.is_erased = True
        self.erased += items


def _words(value: object) -> list[str]:
    return _WORD.findall(
        (value if isinstance(value, str) else json.dumps(value)).replace("\\n", " ")
    )


def _kept(items: Sequence[Item]) -> list[str]:
    return [item.word for item in items if not item.is_erased]
