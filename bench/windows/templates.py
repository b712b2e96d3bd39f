"""Gives the windows of conversations to the chat templates of open models.

    make bench NAME=templates DATA=conversations.jsonl ARGS="--conversations 10 qwen"

Each conversation gets what templates stumble over: parallel calls with text, repeated call ids,
reasoning, later system text, a pinned question and summaries. Two made-up ones add a loop of small
calls and a chat of short messages. Every part has a mark that the prompt must show, unless
`omitted` names the part. Exits with 1 if a window is refused, loses something in silence, or gives
a prompt above its budget.
"""

import argparse
import json
import re
import statistics
import sys
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from itertools import count, cycle
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[2] / "tests"))

from formats.chat_templates import TEMPLATES, Json, Template, download
from formats.replays.chat import Chat, Policy
from support.contexts.rendered_windows import window_as
from support.formats.datasets import SAMPLE, read_conversations

MARK = re.compile(r"ref\d+[tr]")
"""Of a text, and of reasoning."""
ROOM_TOKENS = 1_300
"""What the budget leaves besides the system prompt and the tools."""


@dataclass
class Tally:
    """What one template made of its windows."""

    windows: int = 0
    refused: int = 0
    losses: int = 0
    """Windows with a part that neither the prompt nor `omitted` has."""
    over_budget: int = 0
    """Prompts above the budget whose window did not say so."""
    ratios: list[float] = field(default_factory=list)
    """Tokens of each prompt per `used_tokens`."""
    example: str = ""


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").split("\n\n")[0])
    parser.add_argument("--data", type=Path, default=SAMPLE, help="conversations, as JSON Lines")
    parser.add_argument("--conversations", type=int, default=3, help="how many of them")
    parser.add_argument("--read-as", help="ask for the shape of this model, such as gpt-4o")
    parser.add_argument("names", nargs="*", help="only the models with one of these words")
    arguments = parser.parse_args()
    download()
    recorded = read_conversations(arguments.data)[: arguments.conversations]
    talks = [marked(harder(each["messages"])) for each in recorded]
    talks += [marked(small_calls()), marked(short_messages())]
    print(f"{'model':44}windows refused  losses    over  prompt ÷ used_tokens: median, most")
    failures = 0
    for template in TEMPLATES:
        if not any(name.lower() in template.model.lower() for name in arguments.names or [""]):
            continue
        tally = Tally()
        for talk in talks:
            for window in windows(talk, template.model):
                check(template, window, arguments.read_as, tally)
        ratios = tally.ratios or [0]
        print(
            f"{template.model:44}{tally.windows:7}{tally.refused:8}{tally.losses:8}"
            f"{tally.over_budget:8}  {statistics.median(ratios):.2f} {max(ratios):.2f}"
            f"{'' if template.vocabulary else ' ≈'} {tally.example[:100]}",
            flush=True,
        )
        failures += tally.refused + tally.losses + tally.over_budget
    print(f"≈ counted with cl100k_base, not with the model's vocabulary\n{failures} failures")
    sys.exit(1 if failures else 0)


def windows(talk: Sequence[Json], model: str) -> Iterator[bytes]:
    """The window before each answer. The app pins the first question and writes summaries."""
    chat = Chat(100_000, Policy("manual"), model)
    if tools := tools_of(talk):
        chat.set_tools(tools)
    chat.say(talk[0])
    chat.say(talk[1])
    chat.pin(2 if talk[0]["role"] == "system" else 1)
    chat.put(token_budget=json.loads(chat.served())["used_tokens"] + ROOM_TOKENS)
    for position, message in enumerate(talk[2:], 2):
        if message["role"] == "assistant":
            yield chat.served()
        if position == len(talk) // 2:  # This one fills the budget to the last token.
            chat.use(Policy("last_n"))
        chat.say(message)


def check(template: Template, window: bytes, model: str | None, tally: Tally) -> None:
    body = json.loads(window_as(window, "openai", model or template.model))
    tally.windows += 1
    try:
        prompt = template.render(body["messages"], body.get("tools"))
    except Exception as error:  # A template can fail in any way.
        tally.refused += 1
        tally.example = tally.example or repr(error)
        return
    sent = set(MARK.findall(json.dumps(body["messages"])))
    # A template decides which of the reasoning that it gets is printed.
    shown = set(MARK.findall(prompt)) | {mark for mark in sent if mark.endswith("r")}
    reported = {(each["seq"], each["part"]) for each in body["omitted"]}
    lost = [
        f"lost: {part['type']} of a {message['role']} message"
        for message in json.loads(window)["messages"]
        for position, part in enumerate(message["parts"])
        for mark in MARK.findall(json.dumps(part))
        if mark not in shown and (mark in sent or (message["seq"], position) not in reported)
    ]
    tally.losses += bool(lost)
    tally.example = tally.example or "".join(lost[:1])
    real = template.count(prompt)
    tally.ratios.append(real / body["used_tokens"])
    tally.over_budget += real > body["token_budget"] and not body["over_budget"]


def harder(messages: Sequence[Json]) -> list[Json]:
    """A recorded conversation with what real ones have only now and then."""
    made: list[Json] = []
    twin: Json | None = None
    is_parallel = cycle([True, False])
    for position, message in enumerate(messages):
        message = dict(message)
        if message["role"] == "assistant" and position % 3:
            message["reasoning_content"] = "The customer's record decides what I may do next."
        if message.get("tool_calls") and next(is_parallel):
            function = message["tool_calls"][0]["function"]
            second = {"id": "call_0", "type": "function", "function": function}
            message |= {"content": "I will look.", "tool_calls": [*message["tool_calls"], second]}
            twin = {"role": "tool", "tool_call_id": "call_0", "content": "No change."}
        made.append(message)
        if twin is not None:  # The second result comes first.
            made.append(twin)
            twin = None
        is_answered = position + 1 < len(messages) and messages[position + 1]["role"] != "tool"
        if message["role"] in ("user", "tool") and position % 7 == 3 and is_answered:
            made.append({"role": "system", "content": "The time is 10:04."})
    return made


def small_calls() -> list[Json]:
    """An agent's loop, in which markup is most of the prompt."""
    talk: list[Json] = [{"role": "system", "content": "Work."}, {"role": "user", "content": "Go."}]
    for step in range(60):
        arguments = json.dumps({"x": step, "y": 1, "to": "a"} if step % 2 else {})
        function = {"name": "move", "arguments": arguments}
        call = {"id": f"c{step}", "type": "function", "function": function}
        talk.append({"role": "assistant", "content": None, "tool_calls": [call]})
        talk.append({"role": "tool", "tool_call_id": f"c{step}", "content": "ok"})
    return talk


def short_messages() -> list[Json]:
    """A chat without a system prompt, for which some templates have one of their own."""
    question = {"role": "user", "content": "And what comes after that one in the list, please?"}
    answer = {"role": "assistant", "content": "The next one is the same as the one before it."}
    return [question, answer] * 50


def marked(talk: Sequence[Json]) -> list[Json]:
    """The conversation with a mark in each text, thought, call and result."""
    numbers = count()

    def with_mark(call: Json) -> Json:
        arguments = {**json.loads(call["function"]["arguments"]), "ref": f"ref{next(numbers)}t"}
        return {**call, "function": {**call["function"], "arguments": json.dumps(arguments)}}

    made = [dict(message) for message in talk]
    for message in made:
        for name, kind in (("content", "t"), ("reasoning_content", "r")):
            if message.get(name):
                message[name] += f" ref{next(numbers)}{kind}"
        if "tool_calls" in message:
            message["tool_calls"] = [with_mark(call) for call in message["tool_calls"]]
    return made


def tools_of(talk: Sequence[Json]) -> list[Json]:
    """Definitions for the tools that a conversation calls."""
    calls = [call["function"] for message in talk for call in message.get("tool_calls", ())]
    fields = {each["name"]: json.loads(each["arguments"]) for each in calls}
    return [
        {
            "type": "function",
            "function": {
                "name": name,
                "description": f"Runs {name} for the customer.",
                "parameters": {
                    "type": "object",
                    "properties": {
                        key: {"type": "string", "description": f"The {key}."} for key in keys
                    },
                    "required": list(keys),
                },
            },
        }
        for name, keys in fields.items()
    ]


if __name__ == "__main__":
    main()
