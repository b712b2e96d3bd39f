"""A request that leaves room for its answer arrives whole, and any other one gets an answer unless
its tools, system prompt and last question alone are too long."""

import json
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import pairwise
from random import Random
from typing import Any
from uuid import uuid4

import httpx
import pytest

from context_windows import count
from support.gateway.gateways import Gateway, error_of, running_gateway, user
from support.gateway.model_server import Json, Model, end, running_model, text
from support.machine.effort import seeds
from support.nodes.processes import RunningNode

pytestmark = pytest.mark.slow

MODEL = "gpt-4o"
FRONTS = "chat", "unstored", "stored"
TOO_LONG = 400, "context_length_exceeded"


@dataclass
class Rig:
    gateway: Gateway
    model: Model
    user: str = ""

    def serve(self, limit: int, ratio: float = 1, *, owner: str = "", lists: bool = True) -> None:
        """Begin a new chat, with a server that counts `ratio` times as much as the library."""
        model, self.user = self.model, uuid4().hex
        model.limit, model.owner, model.lists_limit, model.refusals = limit, owner, lists, 0
        model.count = lambda body: int(ratio * size(body["messages"], body.get("tools")))
        model.refusal, model.bills = lambda body: None, True
        model.requests.clear()
        self.gateway.http.get("/models").raise_for_status()  # The gateway reads the list again.

    def ask(
        self, front: str, history: list[Json], tools: Any = None, ceiling: int | None = None
    ) -> httpx.Response:
        body: Json = {"model": MODEL, "user": self.user}
        if front == "chat":
            return self.gateway.chat(history, tools=tools, max_tokens=ceiling, **body)
        flat = [{"type": "function", **each["function"]} for each in tools or ()]
        body |= {"tools": flat, "max_output_tokens": ceiling, "store": front == "stored"}
        return self.gateway.post(history, **body)

    def chat(self, front: str, turns: int, words: int, **options: Any) -> list[Json]:
        """Hold a chat, and return its last request's history."""
        history: list[Json] = []
        for turn in range(turns):
            history += [said("assistant", 3, turn)] * bool(turn) + [said("user", words, turn)]
            self.model.plays.clear()
            self.model.plays.append([text(said("assistant", 3, turn + 1)["content"]), end()])
            self.ask(front, history, **options).raise_for_status()
        return history

    @property
    def sent(self) -> list[Json]:
        return self.model.requests[-1]["messages"]

    def moves(self) -> int:
        """How often a window did not begin with the previous one."""
        windows = [each["messages"] for each in self.model.requests]
        return sum(new[: len(old)] != old for old, new in pairwise(windows))


@pytest.fixture(scope="module")
def rig(node: RunningNode, keys: dict[str, str]) -> Iterator[Rig]:
    with running_model() as model, running_gateway(node.url, model.url, key=keys["acme"]) as one:
        yield Rig(one, model)


def size(messages: list[Json], tools: Any = None) -> int:
    return count(messages, model=MODEL, tools=tools)


def said(role: str, words: int, number: int = 0) -> Json:
    return {"role": role, "content": f"{number}:" + " word" * words}


def talk(turns: int, words: int) -> list[Json]:
    return [said(role, words, turn) for turn in range(turns) for role in ("user", "assistant")]


def tools_of(words: int) -> list[Json]:
    function = {"name": "act", "description": "word " * words, "parameters": {"type": "object"}}
    return [{"type": "function", "function": function}]


@pytest.mark.parametrize("front", FRONTS)
def test_a_large_system_prompt_leaves_room_for_a_short_chat(rig: Rig, front: str):
    rig.serve(8_000)
    history = [said("system", 6_200), *talk(2, 20), user("And now?")]
    rig.ask(front, history).raise_for_status()
    assert rig.sent == history


@pytest.mark.parametrize("front", FRONTS)
def test_a_chat_with_large_tools_goes_on(rig: Rig, front: str):
    rig.serve(8_000)
    history = rig.chat(front, 20, 200, tools=tools_of(6_200))
    assert rig.sent[-2:] == history[-2:] and not rig.model.refusals


@pytest.mark.parametrize("front", FRONTS)
def test_no_more_than_the_ceiling_is_reserved(rig: Rig, front: str):
    rig.serve(32_768)
    history = [*talk(13, 1_000), user("And now?")]
    rig.ask(front, history, ceiling=4_096).raise_for_status()
    assert (rig.sent, rig.model.requests[-1]["max_tokens"]) == (history, 4_096)


def test_a_large_output_that_fits_is_not_cut(rig: Rig):
    rig.serve(32_768)
    call = {"id": "c", "type": "function", "function": {"name": "act", "arguments": "{}"}}
    asked = {"role": "assistant", "content": None, "tool_calls": [call]}
    history = [user("Read it."), asked, {**said("tool", 26_000), "tool_call_id": "c"}]
    rig.ask("chat", history, tools_of(1), 4_096).raise_for_status()
    assert rig.sent == history


@pytest.mark.parametrize("front", FRONTS)
def test_the_answers_room_gives_way_before_the_previous_turn(rig: Rig, front: str):
    rig.serve(8_000)
    history = [*talk(9, 40), said("user", 5_985)]
    rig.ask(front, history).raise_for_status()
    assert rig.sent[-3:] == history[-3:]


@pytest.mark.parametrize("front", FRONTS[:2])
@pytest.mark.parametrize(
    ("message", "most"),
    [
        (
            "max_tokens is too large: 32000. This model supports at most 4096 completion tokens",
            4096,
        ),
        ("Invalid max_tokens value, the valid range of max_tokens is [1, 8192]", 8_192),
        ("max_tokens exceeds what this model can write", 3_000),
        ("This model's maximum context length is 20000 tokens.", 11_000),
    ],
)
def test_a_refused_ceiling_lowers_only_the_ceiling(rig: Rig, front: str, message: str, most: int):
    rig.serve(20_000, lists=False)
    rig.model.refusal = lambda body: (
        (400, {"error": message}) if body["max_tokens"] > most else None
    )
    history = [*talk(30, 145), user("And now?")]
    for sent in (history, [*history, *talk(2, 5)[1:3]]):
        refusals = rig.model.refusals
        rig.ask(front, sent, ceiling=32_000).raise_for_status()
        assert rig.sent == sent and rig.model.requests[-1]["max_tokens"] > most // 2
    assert rig.model.refusals == refusals


def test_a_refused_ceiling_does_not_lower_that_of_a_caller_who_begins_alike(rig: Rig):
    rig.serve(20_000, lists=False)
    refusal = 400, {"error": "max_tokens exceeds what this model can write"}
    rig.model.refusal = lambda body: refusal if body["max_tokens"] > 7_000 else None
    for ceiling, sent in ((8_000, 2_000), (6_000, 6_000)):
        rig.ask("chat", [user("Hi")], ceiling=ceiling).raise_for_status()
        assert rig.model.requests[-1]["max_tokens"] == sent


@pytest.mark.parametrize(
    ("front", "ratio", "owner"),
    [
        ("chat", 0.3, "vllm"),
        ("chat", 0.8, ""),
        ("chat", 1.3, ""),
        ("unstored", 0.8, "vllm"),
        ("stored", 0.4, "vllm"),
    ],
)
def test_a_long_chat_fills_the_room_by_the_servers_count(
    rig: Rig, front: str, ratio: float, owner: str
):
    rig.serve(4_000, ratio, owner=owner)
    rig.chat(front, 60, int(130 / ratio))
    later = [*map(rig.model.count, rig.model.requests[30:])]
    assert 2_700 <= max(later) <= 3_050 and not rig.model.refusals
    assert rig.moves() <= 5


def test_a_drifting_ratio_and_ceiling_do_not_move_a_window_between_compactions(rig: Rig):
    rig.serve(8_000, owner="vllm")
    history = [*talk(45, 100), user("Go on.")]
    for turn in range(8):
        rig.model.count = lambda body, turn=turn: int((1 - turn / 20) * size(body["messages"]))
        rig.ask("chat", history, ceiling=1_500 - 100 * turn).raise_for_status()
        history += talk(2, 5)[1:3]
    assert len(rig.sent) < len(history) - 10 and rig.moves() == 0


@pytest.mark.parametrize("front", FRONTS)
def test_a_first_request_arrives_whole_if_it_fits_by_the_servers_count(rig: Rig, front: str):
    for history in ([*talk(20, 200), user("And now?")], [said("user", 8_000)]):
        rig.serve(4_000, 0.3, owner="vllm")
        rig.ask(front, history).raise_for_status()
        assert [each["messages"] for each in rig.model.requests] == [history]


@pytest.mark.parametrize("counted", [0, 981])
def test_a_count_after_a_silent_cut_does_not_raise_the_budget(rig: Rig, counted: int):
    rig.serve(4_000)
    rig.model.count = lambda body: counted if (n := size(body["messages"])) > 2_000 else n
    rig.chat("chat", 30, 300)
    assert max(size(each["messages"]) for each in rig.model.requests) <= 3_000


@pytest.mark.parametrize("front", FRONTS)
def test_a_question_with_indented_json_is_not_cut(rig: Rig, front: str):
    rig.serve(4_000)
    question = user(json.dumps([{"id": at, "tags": ["a", "b"]} for at in range(400)], indent=8))
    for before in ([], [said("system", 5)], [said("system", 5), *talk(1, 5)]):
        assert error_of(rig.ask(front, [*before, question])) == TOO_LONG
    assert not rig.model.requests


@pytest.mark.parametrize("front", FRONTS)
@pytest.mark.parametrize("mark", ["<returncode>0</returncode>\n", "[read_file] Result:"])
def test_command_output_in_the_users_role_is_shortened_and_answered(
    rig: Rig, front: str, mark: str
):
    def message(*texts: str) -> Json:
        kind = "text" if front == "chat" else "input_text"
        return {"role": "user", "content": [{"type": kind, "text": each} for each in texts]}

    for words in (2_000, 9_000):
        rig.serve(4_000)
        output = "word " * words + "2 tests failed."
        parts = [mark, output] if mark.endswith(":") else [mark + output]  # Cline sends two.
        rig.ask(front, [*talk(5, 250), message(*parts)]).raise_for_status()
        assert "2 tests failed." in str(rig.sent[-1]) and size(rig.sent) < 4_000
    typed = message(f"{mark} ok", "Why? " * 9_000)
    assert error_of(rig.ask(front, [*talk(1, 5), typed])) == TOO_LONG
    assert error_of(rig.ask(front, [message(*parts)])) == TOO_LONG, "no command has run yet"


@pytest.mark.parametrize("front", FRONTS)
def test_the_room_for_the_answer_gives_way_to_command_output(rig: Rig, front: str):
    rig.serve(8_000)
    output = user("<returncode>0</returncode>\n" + "word " * 6_500)
    rig.ask(front, [*talk(1, 5), output]).raise_for_status()
    assert rig.sent[-1] == output


@pytest.mark.parametrize("front", FRONTS)
def test_an_apps_own_request_for_a_summary_loses_its_middle(rig: Rig, front: str):
    rig.serve(4_000)
    system = {"role": "system", "content": "You are a context summarization assistant."}
    chat = user("<conversation>\n" + "[User]: Go on.\n" * 3_000 + "</conversation> Sum it up.")
    response = rig.ask(front, [system, chat]).raise_for_status()
    content = rig.sent[-1]["content"]
    assert content.startswith("<conversation>") and content.endswith("Sum it up.")
    assert response.headers["Contextstore-Omitted"] == "shortened=1"
    assert 2_000 < size(rig.sent) <= 3_000
    assert error_of(rig.ask(front, [system, *talk(1, 5), chat])) == TOO_LONG


@pytest.mark.parametrize("front", FRONTS)
@pytest.mark.parametrize("prompt", ["Never summarize; quote exactly.", "Summarize the contract."])
def test_a_users_document_is_never_cut(rig: Rig, front: str, prompt: str):
    rig.serve(4_000)
    history = [{"role": "system", "content": prompt}, said("user", 15_000)]
    assert error_of(rig.ask(front, history)) == TOO_LONG


@pytest.mark.parametrize("front", ["chat", "unstored"])
def test_a_clock_does_not_make_a_session_forget_its_limit(rig: Rig, front: str):
    rig.serve(3_000, lists=False)
    body: Json = {"model": MODEL, "prompt_cache_key": rig.user}
    for turn in range(10):
        clock = f"It is 10:0{turn}."
        history = [*talk(10 + turn, 200), user(f"And now? {clock}")]
        if front == "chat":
            response = rig.gateway.chat([{"role": "system", "content": clock}, *history], **body)
        else:
            response = rig.gateway.post(history, instructions=clock, store=False, **body)
        response.raise_for_status()
    assert rig.model.refusals == 1


@pytest.mark.parametrize("front", FRONTS)
def test_a_request_for_a_summary_arrives_whole_if_a_short_answer_fits(rig: Rig, front: str):
    rig.serve(8_000)
    history = [{"role": "system", "content": "Summarize the contract."}, said("user", 6_500)]
    rig.ask(front, history).raise_for_status()
    assert rig.sent == history


@pytest.mark.full
@pytest.mark.parametrize("seed", seeds(3))
def test_a_generated_request_arrives_whole_or_is_answered_or_cannot_fit(rig: Rig, seed: int):
    random = Random(seed)
    for _ in range(40):
        limit, front = random.choice([3_000, 8_000]), random.choice(FRONTS)
        ratio = random.choice([1, 1, 0.8, 0.5])
        ceiling = random.choice([None, 50, 500, 32_000])
        system, tool, earlier, question = (
            int(limit / ratio * random.choice([0, 0, 0.05, 0.3, 0.7]) * random.uniform(0.8, 1.3))
            for _ in range(4)
        )
        fixed, tools = [said("system", system)] * bool(system), tools_of(tool) if tool else None
        turns = random.randint(1, 6) if earlier else 0
        history = [*fixed, *talk(turns, earlier // max(1, turns)), said("user", question)]
        whole, least, before = (
            ratio * size(each, tools) for each in (history, [*fixed, history[-1]], fixed)
        )
        reserve = min(ceiling or limit, (limit - before) / 4)
        case = front, limit, ratio, ceiling, (system, tool, earlier, question)

        rig.serve(limit, ratio, owner="vllm")
        response = rig.ask(front, history, tools, ceiling)

        if least > limit:
            assert response.status_code == 400, case
        elif least < limit - 100:
            assert response.is_success and not rig.model.refusals, (case, response.text)
            assert rig.sent[-1]["content"].endswith(history[-1]["content"]), case
        if whole + max(0, reserve) < limit - 10:
            assert rig.sent == history, case
