"""The loads of `make bench NAME=report`: which requests, to how many chats, over how many
connections.

Every text has a mark of its own, so a window shows whether messages were lost, doubled or moved.
"""

import json
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from loads import TEXT as QUESTION

RUN = "turn-################"
"""`bench/peers/chats` replaces it by a number for each run, which is higher than all before."""

ANSWER = (
    "There are two earlier flights from Denver to Newark on that day, one at 09:15 and one at"
    " 11:40, and both have seats in your cabin. The change costs 75 dollars. The fare of the first"
    " is 12 dollars higher, that of the second is the same. Your bag allowance stays as it is: two"
    " checked bags of up to 23 kg each, as your membership counts for every leg of the trip. Please"
    " tell me which flight you prefer, and whether I should charge the card that ends in 4411 or"
    " use the travel credit of 120 dollars on your account."
)
RESULT = json.dumps(
    [
        {"flight": f"HAT{number}", "from": "DEN", "to": "EWR", "departs": time, "seats": seats}
        for number, time, seats in ((114, "09:15", 7), (206, "11:40", 3), (251, "17:05", 12))
    ]
)

APPEND, WINDOW, STREAM = (
    f"/v1/contexts/CHAT/{name}" for name in ("messages?create=true", "context", "stream")
)
Message = dict[str, Any]


@dataclass(frozen=True, slots=True)
class Load:
    """Runs of the same requests, each run in one chat."""

    name: str
    steps: tuple[dict[str, str], ...]
    texts: int
    """Marked texts that a run adds to its chat."""
    unit: str
    weight: int = 1
    """Number of units in a run."""
    connections: int = 32
    chats: int = 64
    filled: int = 1
    """Messages in each chat before the load. An odd number ends with a question."""
    rate: float = 0.0
    """Runs per second that are due at fixed times; 0 for a closed loop."""
    is_live: bool = False
    """Whether each chat has an open stream."""
    is_renewed: bool = False
    """Whether each turn has new chats, because long ones would be slower."""

    by_latency: bool = False
    """Whether systems are compared by their p99 instead of their rate."""


def append(*messages: Message) -> dict[str, str]:
    body = {"message": messages[0]} if len(messages) == 1 else {"messages": messages}
    return {"method": "POST", "path": APPEND, "body": json.dumps(body)}


def window(sees: str) -> dict[str, str]:
    return {"method": "GET", "path": f"{WINDOW}?format=openai", "sees": sees}


def talk(count: int) -> list[Message]:
    """Questions and answers in turn."""
    kinds = (("user", QUESTION), ("assistant", ANSWER))
    return [
        {"role": role, "content": f"{RUN}-{index:04} {text}"}
        for index in range(count)
        for role, text in (kinds[index % 2],)
    ]


def fill(count: int) -> tuple[dict[str, str], ...]:
    return (append(*talk(count)),)


def turn_of_an_agent() -> tuple[dict[str, str], ...]:
    """A question, a window for the model, its tool call, the result, a window again, the answer."""
    arguments = json.dumps({"from": "DEN", "to": "EWR", "note": f"{RUN}-0001"})
    function = {"name": "search_flights", "arguments": arguments}
    call = {"id": RUN, "type": "function", "function": function}
    result = {"role": "tool", "tool_call_id": RUN, "content": f"{RUN}-0002 {RESULT}"}
    return (
        append({"role": "user", "content": f"{RUN}-0000 {QUESTION}"}),
        window(f"{RUN}-0000"),
        append({"role": "assistant", "content": None, "tool_calls": [call]}),
        append(result),
        window(f"{RUN}-0002"),
        append({"role": "assistant", "content": f"{RUN}-0003 {ANSWER}"}),
    )


def appends(count: int) -> Load:
    name = "append 1 message" if count == 1 else f"append {count} messages"
    return Load(name, fill(count), count, "messages/s", weight=count)


def turns(name: str, rate: float = 0.0) -> Load:
    return Load(
        name,
        turn_of_an_agent(),
        4,
        "turns/s",
        filled=21,
        rate=rate,
        is_renewed=True,
        by_latency=True,
    )


LOADS: Sequence[Load] = (
    appends(1),
    appends(10),
    appends(100),
    turns("an agent's turn, 32 at once"),
    turns("an agent's turn, 50 a second", rate=50),
    Load(
        "a message to its live stream, 2,000 open, 200 a second",
        fill(1),
        1,
        "messages/s",
        chats=2_000,
        rate=200,
        is_live=True,
        by_latency=True,
    ),
)
