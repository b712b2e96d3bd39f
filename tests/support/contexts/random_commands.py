"""Random logs for the state machine.

The arguments of a command can depend on the state, such as a range or a message. So a log consists
of `Step`s, which `perform` turns into commands for a shard. There are few ids, so that commands
often affect the same context. Each step is derived from one number: this makes long logs cheap to
draw, and hypothesis can reduce a failure to the steps that it needs.
"""

from collections.abc import Callable, Sequence
from dataclasses import replace
from random import Random
from typing import Any, NamedTuple
from zlib import crc32

import msgspec
from hypothesis import strategies as st

from context_node.state.api.results import CommandResult, Done
from context_node.state.shard.commands import (
    BeginRun,
    CopyPolicy,
    Defaults,
    FailRun,
    KeyUse,
    PatchMetadataCommand,
    PolicyRecord,
    PolicySpec,
    Purge,
    PutConfig,
    Recount,
    ReportUsage,
    Rules,
    Tombstone,
)
from context_node.state.shard.hiding import Hiding
from context_node.state.shard.preamble_changes import PreambleChange
from context_windows.compaction.revisions import REVISION
from context_windows.window.preambles import Preamble, Sizes
from support.contexts.recalls import candidates
from support.contexts.window_messages import RULES, Message, Part, system
from support.disks.stored_shard import StoredShard
from support.disks.switched_shard import hide, new_head, switch

CALL_IDS = ("a", "b", "c")
SENDERS = ("", "", "", "", "Ann", "Ann", "Bob")
SMALL_RULES = Rules(window_items_max=24, keys_max=3, keys_ttl_ms=50, compaction_revision=REVISION)


class Step(NamedTuple):
    """One step of a random log."""

    name: str
    context_id: str
    arguments: dict[str, Any]


def random_part(rng: Random, *kinds: str) -> Part:
    """A random part of one of these kinds."""
    kind = rng.choice(kinds)
    if kind in ("call", "failed"):
        return (kind, rng.choice(CALL_IDS), rng.randint(0, 24))
    if kind in ("result", "running"):
        return (kind, rng.choice(CALL_IDS), rng.choice((0, 5, 20, 160, 240)))
    if kind == "ui":
        state = rng.choice(("input-available", "output-available", "output-error"))
        return (kind, rng.choice(CALL_IDS), state, rng.choice((0, 5, 20, 160)))
    return (kind, 0 if kind == "mark" else rng.randint(0, 24))


_MESSAGES: dict[tuple[str, tuple[str, ...]], int] = {
    ("user", ("text", "opaque")): 5,
    ("assistant", ("text", "reasoning", "call")): 3,
    ("assistant", ("call",)): 4,
    ("tool", ("result",)): 5,
    ("tool", ("result", "failed")): 1,
    ("tool", ("running", "result")): 1,
    ("assistant", ("reasoning",)): 2,
    ("assistant", ("text",)): 3,
    ("assistant", ("ui", "reasoning", "text")): 3,
    ("assistant", ("ui",)): 2,
    ("user", ("result", "text")): 1,
    ("system", ("text",)): 1,
    ("assistant", ("blank", "mark")): 1,
    ("assistant", ("mark", "ui", "reasoning", "blank")): 1,
    ("user", ("blank", "result")): 1,
    ("assistant", ("text", "reasoning", "opaque", "call", "result", "failed", "ui")): 2,
    ("user", ("text", "result", "ui", "reasoning")): 1,
}


def random_message(rng: Random) -> Message:
    """A random message. Most are like those that apps send; some are unusual."""
    role, kinds = rng.choices(list(_MESSAGES), list(_MESSAGES.values()))[0]
    parts = tuple(random_part(rng, *kinds) for _ in range(rng.choice((1, 1, 1, 2, 3))))
    token_count = rng.randint(0, 40) if rng.random() < 0.05 else None
    return Message(role, parts, None, rng.random() < 0.05, token_count)


def random_messages(rng: Random, *sizes: int) -> list[Message]:
    return [random_message(rng) for _ in range(rng.choice(sizes))]


def _with_long_texts(rng: Random, messages: list[Message]) -> list[Message]:
    """Some of the messages get what the reference model lacks: a text that can be shortened,
    identifiers, compressed results, and a sender."""

    def varied(part: Part) -> Part:
        if part[0] == "result" and rng.random() < 0.5:
            return ("json", part[1], rng.randrange(10**6), part[2])
        is_named = part[0] == "text" and rng.random() < 0.6
        return ("ids", rng.randrange(10**6), part[1]) if is_named else part

    messages = [
        replace(each, parts=tuple(map(varied, each.parts)), sender=rng.choice(SENDERS))
        for each in messages
    ]
    return [
        replace(each, parts=(*each.parts, ("long", rng.choice((40, 200, 900)))))
        if each.role != "system" and rng.random() < 0.15
        else each
        for each in messages
    ]


POLICIES = (
    ("agent", b'{"exclude_tools":["tool_a"]}'),
    ("last_n", b'{"limit":6,"keep_first":2}'),
    ("last_n", b"{}"),
    ("last_n", b'{"limit":6}'),
    ("manual", b"{}"),
    ("last_n", b'{"limit":8,"identifiers":true,"compress":"json"}'),
    ("manual", b'{"identifiers":true}'),
    ("semantic", b'{"identifiers":true}'),
    ("last_n", b'{"clear_tool_results":{"keep_last":0},"identifiers":true,"keep_first":1}'),
    ("skip_parts", b'{"kinds":["tool","reasoning"],"keep_last":2}'),
    ("skip_parts", b'{"kinds":["reasoning"],"limit":7}'),
    ("manual", b'{"clear_tool_results":{"keep_last":1}}'),
    (
        "last_n",
        b'{"clear_tool_results":{"keep_last":0,"exclude_tools":["tool_b"],"clear_at_least":50}}',
    ),
    (
        "last_n",
        b'{"clear_tool_results":{"keep_last":1},"skip_parts":{"kinds":["reasoning","data-"]},'
        b'"limit":12}',
    ),
)
RATIOS = ((None, None), (0.7, None), (0.9, 0.3), (1.0, 0.9), (0.4, 0.1))
KEYS = (None, None, None, "k1", "k2", "k3", "k4", "k5")


_ARGUMENTS: dict[str, tuple[int, Callable[[Random], dict[str, Any]]]] = {
    "append": (
        40,
        lambda rng: {
            "messages": _with_long_texts(rng, random_messages(rng, 1, 1, 1, 2, 3)),
            "guard": rng.choice((None,) * 8 + (0, 1)),
            "key": rng.choice(KEYS),
            "message_id": rng.choice((None,) * 24 + ("m1", "m2")),
            "late_ms": rng.choice((0, 0, 1, 30)),
        },
    ),
    "grow": (
        12,
        lambda rng: {
            "messages": _with_long_texts(rng, random_messages(rng, 1, 1, 1, 2)),
            "open": rng.random() < 0.8,
        },
    ),
    "ask": (
        10,
        lambda rng: {
            "before": random_messages(rng, 0, 0, 0, 1),
            "size": rng.choice((1, 1, 8, 30)),
            "after": rng.choice((0, 0, 0, 0, 1)),
            "scores": {rng.randint(0, 20): rng.random() for _ in range(rng.choice((3, 8, 20)))},
            "tokens": rng.choice((20, 40, 200)),
            "ratio": rng.choice((0, 0, 1.0)),
            "back": rng.choice((0, 0, 0, 0, 0, 1, 4)),
        },
    ),
    "switch": (4, lambda rng: {"back": rng.choice((0, 0, 1, 2, 3, 5, 9, 99))}),
    "edit": (
        3,
        lambda rng: {
            "back": rng.choice((0, 1, 1, 2, 4, 99)),
            "messages": _with_long_texts(rng, random_messages(rng, 1, 1, 2)),
        },
    ),
    "put": (
        3,
        lambda rng: {
            "budget": rng.choice((20, 60, 120, 250, 500, 900)),
            "ratios": rng.choice(RATIOS),
            "policy": rng.choice(POLICIES),
            "key": rng.choice(KEYS),
        },
    ),
    "preamble": (2, lambda rng: {"words": rng.choice((0, 10, 11, 60))}),
    "put_ref": (2, lambda rng: {"policy": rng.choice("pq")}),
    "policy": (
        2,
        lambda rng: {
            "named": rng.choice("pq"),
            "policy": rng.choice(POLICIES),
            "generation": rng.randint(1, 6),
            "deleted": rng.random() < 0.3,
        },
    ),
    "report": (
        1,
        lambda rng: {"extra": rng.choice((-90, 0, 30, 40, 200)), "key": rng.choice(KEYS)},
    ),
    "patch": (
        1,
        lambda rng: {
            "value": rng.choice((b'{"a":1}', b'{"a":null,"b":{"c":2}}', b"{}")),
            "key": rng.choice(KEYS),
        },
    ),
    "range": (
        6,
        lambda rng: {
            "low": rng.randint(-1, 8),
            "size": rng.choice((-1, 0, 0, 1, 1, 2, 3, 5, 8)),
            "messages": random_messages(rng, 0, 1, 1, 2),
            "version_lag": rng.choice((None, None, 0, 1, 5)),
        },
    ),
    "whole": (
        2,
        lambda rng: {
            "lag": rng.choice((None, 0, 1, 3)),
            "messages": random_messages(rng, 0, 1, 1, 2),
            "version_lag": rng.choice((None, None, 0, 1)),
        },
    ),
    "rebuild": (1, lambda rng: {"key": rng.choice(KEYS)}),
    "pin": (5, lambda rng: {"back": rng.randint(0, 20), "pinned": rng.random() < 0.6}),
    "hide": (4, lambda rng: {"back": rng.randint(0, 8), "how": rng.choice("hhsc")}),
    "late": (3, lambda rng: {"lag": rng.randint(0, 3), "messages": random_messages(rng, 1, 1, 2)}),
    "recount": (1, lambda rng: {"cost": rng.randint(0, 20)}),
    "erase": (4, lambda rng: {"back": rng.choice((0, 1, rng.randint(0, 20)))}),
    "tombstone": (1, lambda _rng: {}),
    "revive": (2, lambda _rng: {}),
    "purge": (1, lambda rng: {"sure": rng.randint(0, 2)}),
    "run": (3, lambda rng: {"back": rng.randint(1, 9), "lasts_ms": rng.choice((1, 100))}),
    "fail_run": (1, lambda rng: {"lag": rng.choice((0, 0, 1)), "pause_ms": rng.choice((0, 50))}),
}


KEEPING_HISTORY = tuple(name for name in _ARGUMENTS if name != "erase")
"""The kinds of steps after which earlier messages and windows are as they were."""


def random_step(seed: int, only: Sequence[str] = tuple(_ARGUMENTS)) -> Step:
    """The step derived from `seed`. `only` names the possible kinds."""
    rng = Random(seed)
    name = rng.choices(only, [_ARGUMENTS[each][0] for each in only])[0]
    return Step(name, rng.choice("cccd"), _ARGUMENTS[name][1](rng))


def steps(only: Sequence[str] = tuple(_ARGUMENTS)) -> st.SearchStrategy[Step]:
    return st.integers(0, 2**32 - 1).map(lambda seed: random_step(seed, only))


def logs(size: int, only: Sequence[str] = tuple(_ARGUMENTS)) -> st.SearchStrategy[list[Step]]:
    """Logs that start by creating two contexts, one of them with a strategy."""
    first = steps(("put",)).map(
        lambda step: [Step("put", "c", step.arguments), Step("revive", "d", {})]
    )
    return st.tuples(first, st.lists(steps(only), min_size=size // 2, max_size=size)).map(
        lambda both: both[0] + both[1]
    )


def _use(name: str | None, request: object) -> KeyUse | None:
    return None if name is None else KeyUse(name, b"%016d" % crc32(repr(request).encode()))


def perform(shard: StoredShard, step: Step) -> CommandResult:
    """Run one step. The command depends only on the step and the shard's state."""
    return _STEPS[step.name](shard, step.context_id, **step.arguments)


def _append(
    shard: StoredShard,
    name: str,
    messages: list[Message],
    guard: int | None,
    key: str | None,
    message_id: str | None,
    late_ms: int,
) -> CommandResult:
    shard.at_ms += late_ms
    context = shard.context(name)
    named = [
        replace(each, id=f"{message_id}{position}" if message_id else None)
        for position, each in enumerate(messages)
    ]
    if_version = context.meta.version - guard if guard is not None and context is not None else None
    result, _event = shard.append(
        *named,
        context_id=name,
        rules=SMALL_RULES,
        batch=len(named) > 1,
        if_version=if_version,
        key=_use(key, messages),
        create=Defaults(token_budget=120),
    )
    return result


def _grow(shard: StoredShard, name: str, messages: list[Message], open: bool) -> CommandResult:
    """Replace an open message. If there is none, and at every third version, begin one."""
    context = shard.context(name)
    last, version = (0, 0) if context is None else (context.meta.last_seq, context.meta.version)
    opened = context.meta.opened if context is not None and version % 3 else []
    message_id = opened[version % len(opened)].id if opened else f"g{last + 1}"
    first = replace(messages[0], id=message_id, open=open)
    result, _event = shard.append(
        first, *messages[1:], context_id=name, rules=SMALL_RULES, create=Defaults(token_budget=120)
    )
    return result


def _ask(
    shard: StoredShard,
    name: str,
    before: list[Message],
    size: int,
    after: int,
    scores: dict[int, float],
    tokens: int,
    ratio: float,
    back: int,
) -> CommandResult:
    """Append a question with recall. `scores` are by the distance from the newest message, so some
    are of other branches, or erased."""
    by_seq = {_seq_before_last(shard, name, at): score for at, score in scores.items()}
    found = candidates(shard, by_seq, tokens, name, ratio)
    parent = new_head(shard, name, _seq_before_last(shard, name, back)) if back else None
    messages = [*before, Message("user", (("text", size),)), *[system()] * after]
    more = {"parent": parent, "recall": found}
    return shard.append(*messages, context_id=name, rules=SMALL_RULES, **more)[0]


def _switch(shard: StoredShard, name: str, back: int) -> CommandResult:
    return switch(shard, _seq_before_last(shard, name, back), name)


def _hide(shard: StoredShard, name: str, back: int, how: str) -> CommandResult:
    """Hide a message, show all again, or clear up to a message."""
    seq, context = _seq_before_last(shard, name, back), shard.context(name)
    if context is None or not seq:
        return Done()
    meta = context.meta
    old, version = meta.history.hiding or Hiding(), meta.version + 1
    if how == "h":
        return hide(shard, old.with_hidden([(seq, seq)], version, meta.last_seq), name)
    if how == "s":
        old, seq = old.with_shown([(1, meta.last_seq)], version), 0
    return hide(shard, old.with_cleared(seq, version, meta.last_seq), name)


def _answer_late(shard: StoredShard, name: str, lag: int, messages: list[Message]) -> CommandResult:
    context = shard.context(name)
    answered = 0 if context is None else max(0, context.meta.version - lag)
    late = [
        replace(each, window_version=answered) if each.role == "assistant" else each
        for each in messages
    ]
    return shard.append(*late, context_id=name, rules=SMALL_RULES)[0]


def _edit(shard: StoredShard, name: str, back: int, messages: list[Message]) -> CommandResult:
    parent = new_head(shard, name, _seq_before_last(shard, name, back))
    return shard.append(*messages, context_id=name, rules=SMALL_RULES, parent=parent)[0]


def _seq_before_last(shard: StoredShard, name: str, back: int) -> int:
    context = shard.context(name)
    return 0 if context is None else max(0, context.meta.last_seq - back)


def _put(
    shard: StoredShard,
    name: str,
    budget: int,
    ratios: tuple[float | None, float | None],
    policy: tuple[str, bytes],
    key: str | None,
) -> CommandResult:
    use = _use(key, (budget, ratios, policy))
    return shard.put(
        name,
        strategy=policy[0],
        config=policy[1],
        token_budget=budget,
        trigger_ratio=ratios[0],
        target_ratio=ratios[1],
        key=use,
    )


def _preamble(shard: StoredShard, name: str, words: int) -> CommandResult:
    """Set instructions of so many words; remove them with 0."""
    new = Preamble(b'"%b"' % (b"w " * words) if words else b"")
    change = PreambleChange(new.instructions, None, Sizes(words), new.digest(), "o200k_base")
    return shard.put(name, preamble=change)


def _put_ref(shard: StoredShard, context_id: str, policy: str) -> CommandResult:
    return shard.apply(
        PutConfig(
            context_id,
            shard.at_ms,
            RULES,
            Defaults(token_budget=120),
            policy=PolicySpec(ref=policy),
        )
    )[0]


def _policy(
    shard: StoredShard,
    _context: str,
    named: str,
    policy: tuple[str, bytes],
    generation: int,
    deleted: bool,
) -> CommandResult:
    record = PolicyRecord(
        named, generation, policy[0], policy[1], 150, 0.8, None, None, named == "q", 5, 6, deleted
    )
    if generation % 3:
        return shard.apply(CopyPolicy(shard.at_ms, record))[0]
    record = msgspec.structs.replace(
        record, preamble=Preamble(tools=b'[{"name":"t%d"}]' % generation)
    )
    return shard.apply(CopyPolicy(shard.at_ms, record, {"o200k_base": Sizes(0, 20)}))[0]


def _report(shard: StoredShard, name: str, extra: int, key: str | None) -> CommandResult:
    return shard.apply(ReportUsage(name, shard.at_ms, RULES, extra, _use(key, extra)))[0]


def _patch(shard: StoredShard, name: str, value: bytes, key: str | None) -> CommandResult:
    return shard.apply(PatchMetadataCommand(name, shard.at_ms, RULES, value, _use(key, value)))[0]


def _range(
    shard: StoredShard,
    name: str,
    low: int,
    size: int,
    messages: list[Message],
    version_lag: int | None,
) -> CommandResult:
    context = shard.context(name)
    last = context.meta.last_seq if context is not None else 0
    first = max(0, last - 10) + low
    if_version = (
        context.meta.version - version_lag
        if version_lag is not None and context is not None
        else None
    )
    return shard.rewrite(
        *messages, context_id=name, covers=(first, first + size), if_version=if_version
    )


def _whole(
    shard: StoredShard, name: str, lag: int | None, messages: list[Message], version_lag: int | None
) -> CommandResult:
    context = shard.context(name)
    last = context.meta.last_seq if context is not None else 0
    if_version = (
        context.meta.version - version_lag
        if version_lag is not None and context is not None
        else None
    )
    return shard.rewrite(
        *messages,
        context_id=name,
        through_seq=None if lag is None else last - lag,
        if_version=if_version,
    )


def _rebuild(shard: StoredShard, name: str, key: str | None) -> CommandResult:
    return shard.rebuild(name, key=_use(key, "rebuild"))


def _pin(shard: StoredShard, name: str, back: int, pinned: bool) -> CommandResult:
    context = shard.context(name)
    last = context.meta.last_seq if context is not None else 0
    return shard.pin(last - back, pinned, name)


def _erase(shard: StoredShard, name: str, back: int) -> CommandResult:
    context = shard.context(name)
    return shard.erase((context.meta.last_seq if context is not None else 0) - back, name)


def _recount(shard: StoredShard, name: str, cost: int) -> CommandResult:
    context = shard.context(name)
    items = context.window.items if context is not None else []
    recounts = tuple(
        Recount(
            item.kind,
            item.seq,
            tuple(cost + position for position in range(len(item.parts))),
            tuple(tuple(each // 2 for each in mark.cut_tokens) for mark in item.parts),
        )
        for item in items
    )
    return shard.put(name, recounts=recounts)


def _tombstone(shard: StoredShard, name: str) -> CommandResult:
    return shard.apply(Tombstone(name, shard.at_ms, RULES))[0]


def _revive(shard: StoredShard, name: str) -> CommandResult:
    return shard.put(name)


def _purge(shard: StoredShard, name: str, sure: int) -> CommandResult:
    return shard.apply(Purge(name, shard.at_ms, RULES))[0] if sure == 0 else shard.put(name)


def _run(shard: StoredShard, name: str, back: int, lasts_ms: int) -> CommandResult:
    context = shard.context(name)
    last = context.meta.last_seq if context is not None else 0
    covers = (max(1, last - back), max(1, last))
    command = BeginRun(name, shard.at_ms, RULES, covers, shard.at_ms + lasts_ms, 5)
    return shard.apply(command)[0]


def _fail_run(shard: StoredShard, name: str, lag: int, pause_ms: int) -> CommandResult:
    context = shard.context(name)
    run = context.meta.window.run if context is not None else None
    number = 1 if run is None else run.number - lag
    command = FailRun(name, shard.at_ms, RULES, number, "It failed.", shard.at_ms + pause_ms)
    return shard.apply(command)[0]


_STEPS: dict[str, Callable[..., CommandResult]] = {
    "append": _append,
    "grow": _grow,
    "ask": _ask,
    "switch": _switch,
    "hide": _hide,
    "late": _answer_late,
    "edit": _edit,
    "put": _put,
    "preamble": _preamble,
    "put_ref": _put_ref,
    "policy": _policy,
    "patch": _patch,
    "report": _report,
    "range": _range,
    "whole": _whole,
    "rebuild": _rebuild,
    "pin": _pin,
    "erase": _erase,
    "recount": _recount,
    "tombstone": _tombstone,
    "revive": _revive,
    "purge": _purge,
    "run": _run,
    "fail_run": _fail_run,
}
