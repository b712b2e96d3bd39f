"""Restores the contexts of one shard into another, with the commands that `archive restore`
sends, but without Postgres."""

from collections.abc import Sequence
from itertools import cycle
from random import Random

from msgspec.structs import replace

from context_node.jobs.backup.copies import ContextCopy, as_loaded
from context_node.jobs.backup.row_checks import parse_record
from context_node.state.api.results import Done, Put
from context_node.state.shard.commands import CopyPolicy, FinishLoad
from context_node.state.shard.context import CopiedMessage, read_record
from context_node.state.shard.file_state import Upload
from context_node.state.shard.loads import Completion, LoadPart, LoadRows
from context_node.state.shard.policies import policy_decoder
from support.contexts.window_messages import RULES, assistant, call, reasoning, result, system, user
from support.disks.stored_shard import StoredShard

Load = tuple[list[LoadPart], Completion]

TALK = (
    system(),
    user(id="u1"),
    call("a"),
    result("a"),
    reasoning(),
    assistant(id="a1"),
    user(pinned=True),
    call("b"),
    user(),
    result("b"),
)


def talk(budget: int = 400) -> StoredShard:
    """A shard with a conversation of every kind of message, and a summary of a part of it."""
    shard = StoredShard()
    shard.put(token_budget=budget, metadata=b'{"who":"me"}')
    for message in TALK:
        shard.append(message)
    shard.rewrite(assistant(12), covers=(2, 6))
    return shard


def parts(old: StoredShard, context_id: str, sizes: Sequence[int], upto: int | None = None) -> Load:
    """What restores a context. `sizes` are the numbers of messages in each part, used in turn.
    `upto` is the last archived seq, by default the last one."""
    old.flush()
    ordinal, record = old.records[context_id]
    meta, window = read_record(record)
    ids = {row.seq: row for (owner, _), row in old.ids.items() if owner == ordinal}
    rows = old.rows(ordinal, [(1, meta.last_seq if upto is None else upto)])
    copy, made = ContextCopy(), list[LoadPart]()
    for size in cycle(sizes):
        page = rows[copy.last_seq : copy.last_seq + size]
        batch = copy.messages(CopiedMessage(body, info, ids.get(seq)) for seq, body, info in page)
        made.append(LoadPart(context_id, len(made) + 1, [batch]))
        if copy.last_seq == len(rows):
            break
    end = copy.archived_end(context_id, meta, window, old.preambles.get(ordinal, b""))
    return made, Completion(end, is_rebuilt=meta.last_seq > len(rows))


def restore(new: StoredShard, load: Load, rng: Random | None = None) -> None:
    """Apply a load. With `rng` some parts are repeated, and the shard flushes, forgets or restarts
    between them."""
    made, completion = load
    end = as_loaded(completion.end, 0)
    parse_record(end.record)
    for part in made:
        for _ in range(1 if rng is None else rng.randint(1, 2)):
            assert new.apply(LoadRows(new.at_ms, part, Upload(end.id)))[0] == Done()
            if rng is not None:
                rng.choice((new.flush, new.forget, new.restart, lambda: None))()
    command = FinishLoad(end.id, new.at_ms, RULES, end.id, len(made), replace(completion, end=end))
    assert isinstance(new.apply(command)[0], Put)


def restored_copy(
    old: StoredShard, rng: Random | None = None, sizes: Sequence[int] = (3,)
) -> StoredShard:
    """A new shard with all contexts and policies of `old`."""
    new = with_policies(old)
    for context_id in list(old.records):
        restore(new, parts(old, context_id, sizes), rng)
    return new


def with_policies(old: StoredShard) -> StoredShard:
    """A new shard with the time and the policies of `old`."""
    old.flush()
    new = StoredShard()
    new.at_ms = old.at_ms
    for stored in map(policy_decoder.decode, old.policies.values()):
        new.apply(CopyPolicy(new.at_ms, stored.record, stored.sizes))
    return new
