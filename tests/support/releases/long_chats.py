"""Logs of long chats with tools, pauses and real token counts, for `freeze_logs.py`."""

from collections.abc import Iterator
from random import Random
from typing import Any

import msgspec

from context_node.state.shard.commands import (
    AppendMessages,
    Command,
    CopyPolicy,
    Defaults,
    EraseMessage,
    PolicyRecord,
    PolicySpec,
    PutConfig,
    Rules,
    encode_command,
)
from context_windows.compaction.revisions import REVISION
from context_windows.compaction.strategies import parse_strategy
from context_windows.preparation.costs import prepare_all
from context_windows.preparation.new_messages import read_message
from support.releases.logs import Entry

Json = dict[str, Any]

POLICIES: list[tuple[str, Json]] = [
    *[("auto", {})] * 3,
    ("auto", {"cache_lifetime_s": 300, "exclude_tools": ["run"]}),
    ("last_n", {"clear_tool_results": True, "keep_first": 1}),
    ("semantic", {"identifiers": True}),
    ("auto", {"cache_lifetime_s": 0}),
]
SHORT = ("Yes, do that.", "5", "Never push to main.", "Output:\nNo tables, please.", "Yep!")
REFUSAL = "The user doesn't want to proceed. To tell you how, the user said:\nAsk me first."
OF_PROVIDERS: tuple[Json, ...] = (
    {"type": "compaction", "id": "cmp_1", "encrypted_content": "c3VtbWFyeQ=="},
    {"role": "assistant", "content": [{"type": "compaction", "content": "So far, so good."}]},
    {"type": "configuration_update", "reasoning": {"effort": "high"}},
    {"role": "system", "content": [], "output_config": {"effort": "low"}},
)
KINDS = ("chat", "agent", "ai-sdk", "providers")


def long_chats() -> Iterator[tuple[str, list[Entry]]]:
    for kind in KINDS:
        for number, policy in enumerate(POLICIES):
            commands = _commands(Random(f"{kind}{number}"), kind, *policy)
            yield f"long {kind} {number}", list(enumerate(map(encode_command, commands), 1))


def _commands(rng: Random, kind: str, name: str, config: Json) -> Iterator[Command]:
    at_ms, rules = 1_800_000_000_000, Rules(compaction_revision=REVISION)
    budget, encoded = rng.choice((1_200, 2_000, 3_000)), msgspec.json.encode(config)

    def policy(generation: int, budget: int) -> CopyPolicy:
        record = PolicyRecord("p", generation, name, encoded, budget, None, None, None, False, 1, 1)
        return CopyPolicy(at_ms, record)

    yield policy(1, budget)
    spec = rng.choice((PolicySpec(ref="p"), PolicySpec(name, encoded)))
    yield PutConfig("c", at_ms, rules, Defaults(budget), policy=spec)
    for seq, message in enumerate(chat_messages(rng, kind), 1):
        at_ms += rng.choice((1_000,) * 15 + (299_000, 301_000, 4_000_000))
        read = read_message(msgspec.json.encode(message), "message")
        prepared = prepare_all([read], "o200k_base", False, "", parse_strategy(name, config))
        yield AppendMessages("c", at_ms, rules, prepared)
        if seq == 30:
            yield policy(2, budget * 2 // 3)
        if seq % 25 == 0:
            yield EraseMessage("c", at_ms, rules, 2, rng.randint(1, seq))


def chat_messages(rng: Random, kind: str) -> Iterator[Json]:
    def text(words_max: int) -> str:
        count = 1 + int(rng.random() ** 3 * words_max)
        return f"See src/file{rng.randrange(30)}.py and A-{rng.randrange(9999)}." + " Word." * count

    for turn in range(30 if kind in ("chat", "ai-sdk") else 12):
        speaker = {"name": rng.choice(("ana", "ben"))} if rng.random() < 0.2 else {}
        said = rng.choice(SHORT) if rng.random() < 0.4 else text(rng.choice((100, 100, 700)))
        yield {"role": "user", "content": said, **speaker}
        parts: list[Json] = []
        for step in range(0 if kind == "chat" else rng.choice((0, 1, 2, 6))):
            tool = rng.choice(("read", "read", "read", "run", "run", "TodoWrite", "ask_user"))
            id, is_refused = f"c{turn}-{step}", rng.random() < 0.08
            given = {"path": f"a{rng.randrange(4)}.py"} if tool == "read" else {}
            if kind == "ai-sdk":
                denial = {"id": id, "approved": False, "reason": "Ask me first."}
                end = {"approval": denial} if is_refused else {"output": text(300)}
                state = "output-denied" if is_refused else "output-available"
                call = {"type": f"tool-{tool}", "toolCallId": id, "state": state, "input": given}
                parts += [{"type": "step-start"}, {**call, **end}]
            else:
                call = {"type": "tool_use", "id": id, "name": tool, "input": given}
                yield {"role": "assistant", "content": [call]}
                output = {"content": REFUSAL if is_refused else text(500), "is_error": is_refused}
                result = {"type": "tool_result", "tool_use_id": id, **output}
                yield {"role": "user", "content": [result]}
        if kind == "providers" and rng.random() < 0.4:
            yield rng.choice(OF_PROVIDERS)
        answer = text(rng.choice((60, 60, 600))) + rng.choice(("", " Shall I go on?"))
        if parts:
            parts += [{"type": "step-start"}, {"type": "text", "text": answer}]
        yield {"role": "assistant", **({"parts": parts} if parts else {"content": answer})}
