"""`make bench NAME=agents ARGS=tasks DATA=PATH`: replays two long sessions under `agent`.

PATH is a checkout of https://github.com/badlogic/pi-mono; the figures in the docs are from its
commit 83378aad. A person gives many tasks, interrupts, and says "continue". The messages go
through the state machine, with the token counts of a node, and the window is checked before each
message of the model. Exits with 1 if a window has one of the faults in the table.
"""

import argparse
import json
import sys
from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "tests"))

from context_node.state.apply.machine import Machine
from context_node.state.shard.commands import (
    AppendMessages,
    Defaults,
    PolicySpec,
    PutConfig,
    Rules,
)
from context_windows.exports.files import open_conversations
from context_windows.preparation.costs import prepare_all
from context_windows.preparation.new_messages import NewMessage
from context_windows.preparation.prepared_messages import PreparedMessage
from context_windows.tokens import DEFAULT_TOKENIZER
from context_windows.window.items import Item, MessageItem
from support.formats.datasets import pi_sessions

Json = dict[str, Any]

FAULTS = ("task lost", "answer lost", "arguments changed", "over budget")
FOLLOW_UP_WORDS_MAX = 8
LEGEND = f"""
Task lost: the window lacks the last request or, if that has at most {FOLLOW_UP_WORDS_MAX} words,
the newest longer one.
Answer lost: it has an earlier request, but not the model's last message before the next request.
Cached: the share of the sent tokens that the call before began with."""


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument(
        "--data", type=Path, help="make passes DATA; by default they are downloaded"
    )
    parser.add_argument("--budgets", type=int, nargs="+", default=(32_000, 100_000))
    arguments = parser.parse_args()
    sessions = [
        [NewMessage(each["role"], each["parts"]) for each in read_session(path)]
        for path in pi_sessions(arguments.data)
    ]
    prepared = [prepare_all(session, DEFAULT_TOKENIZER, False) for session in sessions]
    counted = ("calls", *FAULTS, "compactions")
    print(" budget", *counted, "budget used", "cached", sep="  ")
    faults = 0
    for budget in arguments.budgets:
        tally = Counter[str]()
        for session, messages in zip(sessions, prepared, strict=True):
            tally.update(replay(session, messages, budget))
        cells = [f"{tally[name]:{len(name)},}" for name in counted]
        used, cached = tally["sent"] / tally["calls"] / budget, tally["cached"] / tally["sent"]
        print(f"{budget:7,}", *cells, f"{used:11.0%}", f"{cached:6.0%}", sep="  ")
        faults += sum(tally[name] for name in FAULTS)
    print(LEGEND)
    if faults:
        sys.exit("FAILED: windows under `agent` break a rule")


def read_session(path: Path) -> list[Json]:
    """The messages of a session, without those that were interrupted before their first word."""
    with open_conversations(str(path)) as file:
        entry = file.next()
    assert entry is not None and entry.conversation is not None, entry
    return entry.conversation.messages


def replay(
    session: Sequence[NewMessage], prepared: Sequence[PreparedMessage], budget: int
) -> Counter[str]:
    machine, rules, tally = Machine(), Rules(), Counter[str]()
    machine.apply(
        1, PutConfig("c", 0, rules, Defaults(), budget, policy=PolicySpec("agent", b"{}"))
    )
    answers: dict[int, int] = {}
    """By the seq of each request, that of the model's last message after it."""
    request = task = 0
    sent: list[Item] = []
    for seq, message in enumerate(session, 1):
        if message.role == "user":
            request = seq
            words = len(message.parts[0]["text"].split())
            task = seq if words > FOLLOW_UP_WORDS_MAX or not task else task
        elif message.role == "assistant":
            items = machine.contexts["c"].window.items[:]
            seqs = {item.seq for item in items if type(item) is MessageItem}
            pairs = enumerate(zip(sent, items, strict=False))
            same = next((at for at, (old, new) in pairs if old.body != new.body), len(sent))
            tokens = sum(item.tokens for item in items)
            tally["calls"] += 1
            tally["task lost"] += not {task, request} <= seqs
            tally["answer lost"] += any(
                answers[each] not in seqs for each in (seqs - {request}) & answers.keys()
            )
            tally["arguments changed"] += any(map(has_changed_arguments, items))
            tally["over budget"] += tokens > budget
            tally["compactions"] += same < len(sent)
            tally["sent"] += tokens
            tally["cached"] += sum(item.tokens for item in items[:same])
            sent, answers[request] = items, seq
        machine.apply(seq + 1, AppendMessages("c", 0, rules, (prepared[seq - 1],)))
    return tally


def has_changed_arguments(item: Item) -> bool:
    if type(item) is not MessageItem or item.role != "assistant" or item.body == item.original:
        return False
    written = json.loads(item.original)["parts"]
    shown = json.loads(item.body)["parts"]
    return any(part not in written for part in shown if part["type"] == "tool_call")


if __name__ == "__main__":
    main()
