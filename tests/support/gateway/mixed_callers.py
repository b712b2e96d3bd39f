"""Takes random turns for callers who share one API key and name no user.

    callers = Callers(Random(seed), model)
    callers.step(gateway, has_store=True)
    callers.check_stored(store)

A scripted bot gives all callers the same answers, and many of their questions are equal too. The
other texts have a word that only one caller knows. Half of the callers use Chat Completions, and
half of them the Responses API without ids.
"""

from collections import Counter
from dataclasses import dataclass, field
from itertools import count
from random import Random

from contextstore import Store
from support.gateway.gateways import Gateway, recordings, user
from support.gateway.model_server import Json, Model, end, text
from support.machine.waiting import wait_until

CALLERS = 12
SCRIPT = ("Which order?", "Shall I cancel it?")
LAST_TURNS = 5
"""The number of earlier turns that some apps send."""
MISSED_MAX = 2
"""The number of turns that a caller takes while the store is away."""
ANSWER = {"role": "assistant", "content": "Fine."}
SMALL_LIMIT = "This model's maximum context length is 150 tokens."


@dataclass(eq=False)
class Caller:
    uses_responses: bool
    sends_last_turns: bool
    history: list[Json] = field(default_factory=list, repr=False)
    missed_turns: int = 0
    item_ids: list[tuple[Json, str]] = field(default_factory=list, repr=False)

    def with_id(self, message: Json) -> Json:
        """Equal answers have different ids, so the messages are compared by identity."""
        return next(({**each, "id": id} for each, id in self.item_ids if each is message), message)


class Callers:
    """What each caller has said, and so what the model and the store should have."""

    def __init__(self, random: Random, model: Model) -> None:
        self.callers = [Caller(at % 2 == 0, at % 4 < 2) for at in range(CALLERS)]
        self.edits = 0
        self._random, self._model = random, model
        self._words = (f"w{number:04}" for number in count())
        self._said, self._to_record = Counter[str](), Counter[int]()

    def step(self, gateway: Gateway, *, has_store: bool) -> None:
        """Without the store, only Chat Completions are answered."""
        able = [
            each
            for each in self.callers
            if has_store or not (each.uses_responses or each.missed_turns == MISSED_MAX)
        ]
        caller = self._random.choice(able)
        if self._random.random() < 0.1:
            self._provoke_a_limit(gateway, caller)
        if self._random.random() < 0.1:
            self._provoke_a_count(gateway, caller)
        if len(caller.history) >= 4 and not caller.missed_turns and self._random.random() < 0.2:
            caller.history[-1] = self._say("assistant", f"Edited {next(self._words)}")
            self.edits += 1
        self.take_turn(gateway, caller)
        caller.missed_turns = 0 if has_store else caller.missed_turns + 1

    def take_turn(self, gateway: Gateway, caller: Caller) -> None:
        """Checks that the model gets, and the caller can read, exactly what the caller has sent."""
        turn = len(caller.history) // 2
        is_private = turn % 3 == 2 or self._random.random() < 0.4
        question = self._say("user", f"Order {next(self._words)}" if is_private else "Yes")
        answer = self._say("assistant", SCRIPT[turn] if turn < len(SCRIPT) else "Done.")
        earlier = caller.history[-2 * LAST_TURNS :] if caller.sends_last_turns else caller.history
        sent = [{"role": "system", "content": f"Rules {next(self._words)}"}, *earlier, question]
        self._model.plays.append([text(answer["content"]), end()])
        if caller.uses_responses:
            response = gateway.ask([caller.with_id(each) for each in sent])
            caller.item_ids.append((answer, response["output"][-1]["id"]))
            assert self._model.requests[-1]["messages"] == sent
            self._check_ids(gateway, response, sent, answer)
        else:
            gateway.chat(sent, stream=self._random.random() < 0.5).raise_for_status()
            self._to_record[gateway.running.process.pid] += 1
            assert self._model.requests[-1]["messages"] == sent
        caller.history += [question, answer]

    def wait_for_recordings(self, *gateways: Gateway) -> None:
        """Until these have recorded, skipped or given up each answer of Chat Completions."""
        due = sum(self._to_record[each.running.process.pid] for each in gateways)
        wait_until(lambda: sum(map(recordings, gateways)) == due, "the recordings", 60)

    def check_stored(self, store: Store) -> None:
        """Each history is a branch of one context, and no message is there more often than it was
        said."""
        branches, stored = set[tuple[str, ...]](), Counter[str]()
        for info in store.list():
            paths: dict[int, tuple[str, ...]] = {0: ()}
            for message in store.context(info.id).history(branch="all"):
                seq, part = message["seq"], message["parts"][0]
                own = [part["text"]] if "text" in part and message["role"] != "system" else []
                paths[seq] = (*paths[message.get("parent", seq - 1)], *own)
                stored.update(own)
            branches.update(paths.values())
        ends = branches - {each[:-1] for each in branches}
        for caller in self.callers:
            said = tuple(each["content"] for each in caller.history)
            numbered = {each for each in said if each[-1].isdigit()}
            pieces = [each for each in ends if numbered & {*each}]
            assert said in branches, f"{caller} said {said}, but the store has {pieces}"
        assert not stored - self._said, f"stored more than once: {stored - self._said}"

    def _check_ids(self, gateway: Gateway, response: Json, sent: list[Json], answer: Json) -> None:
        query = {"order": "asc", "limit": "100"}
        page = gateway.http.get(f"/responses/{response['id']}/input_items", params=query).json()
        listed = [item["content"][0]["text"] for item in page["data"]]
        assert listed == [each["content"] for each in sent]
        gateway.ask("More", response, store=False)
        assert self._model.requests[-1]["messages"] == [*sent, answer, user("More")]

    def _provoke_a_limit(self, gateway: Gateway, victim: Caller) -> None:
        """Another caller begins alike, and makes the server quote a small limit."""
        self._model.plays.extend([(400, {"error": SMALL_LIMIT}), [text("Cut off")]])
        long = [user("word " * 100), ANSWER] * 3
        gateway.chat([*victim.history[:2], *long, user("Hi")], stream=True, stop=SMALL_LIMIT)
        self._model.plays.clear()

    def _provoke_a_count(self, gateway: Gateway, victim: Caller) -> None:
        """Another caller continues the same history with a text that the server counts far higher
        than the gateway. A request of the victim that fills over half the budget stays whole."""
        mine = [*victim.history, *[user("a " * 16_000), ANSWER] * 3, user("Hi")]
        theirs = [*victim.history, user(" " * 9_000 + "a " * 600)]
        for sent in (theirs, mine):
            self._model.plays.append([text("Cut off")])  # An unfinished answer is not recorded.
            gateway.chat(sent, stream=True).raise_for_status()
        assert self._model.requests[-1]["messages"] == mine

    def _say(self, role: str, content: str) -> Json:
        self._said[content] += 1
        return {"role": role, "content": content}
