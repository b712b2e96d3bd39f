"""Gives nodes in the test's process a random life, restores them, and reads all that
clients can see of them."""

from collections.abc import Awaitable
from contextlib import closing, suppress
from pathlib import Path
from random import Random
from typing import Any

from msgspec.structs import replace

from context_node.jobs.backup.destination import Destination, open_destination
from context_node.jobs.backup.erasures import KnownErasures
from context_node.jobs.backup.format import Manifest
from context_node.jobs.backup.resharding import PART_BYTES, plan_restore, restore_id
from context_node.jobs.backup.usage_rows import RestoredUsage
from context_node.service.answers.writing.replies import TurnStep
from context_node.service.service import Service
from context_node.state.api.errors import ApiError
from context_node.state.api.requests import Append, Fork, PatchMetadata, ReadWindow
from context_node.state.api.results import Appended
from context_windows.formats.reading.registry import FORMATS
from context_windows.formats.reading.usage import TokenUsage
from context_windows.preparation.new_messages import NewMessage
from support.api.service_calls import history, list_ids, message
from support.fault_runs.node_lives import RANDOM_IDS, random_write


class SetClock:
    """A clock that changes only when the test moves it, so that two nodes can share it."""

    def __init__(self, now_ms: int = 1_700_000_000_000) -> None:
        self.now_ms = now_ms

    def __call__(self) -> int:
        return self.now_ms


def folder(path: Path) -> Destination:
    return open_destination(str(path), {}, create=True)


async def restore(
    service: Service, destination: Destination, manifest: Manifest, part_bytes: int = PART_BYTES
) -> None:
    """Restore a backup as the command does, but send every part, also those that a shard has."""
    plan = await plan_restore(destination, manifest, service.shard_map().shards)
    await service.backups.begin_restore(restore_id(manifest), plan.policies)
    with closing(RestoredUsage(plan.shards, KnownErasures())) as usage:
        await usage.add_backup(destination, manifest)
        for sums in usage.parts(clears=True):
            await service.account_sums.restore_usage(*sums)
    async for shard, part in plan.parts(part_bytes):
        await service.backups.restore_part(shard, part)


async def outcome(call: Awaitable[Any]) -> Any:
    """The result of a call, or the code of its error."""
    try:
        return await call
    except ApiError as error:
        return error.code


async def random_step(service: Service, seed: int) -> Any:
    """Send a random write: one of `random_write`, a fork, a patch, a tool call or a message that
    grows."""
    rng = Random(seed)
    ids = sorted({*RANDOM_IDS, *await list_ids(service, status="any")})
    context_id, kind, number = rng.choice(ids), rng.random(), rng.randint(0, 5)
    if kind < 0.08:
        fork = Fork(seq=rng.choice((None, None, number)))
        return await outcome(service.forks.fork_context(context_id, fork, f"fork-{seed}"))
    if kind > 0.9:
        patch = PatchMetadata({rng.choice("ab"): rng.choice((None, seed, {str(number): seed}))})
        return await outcome(service.writes.patch_message_metadata(context_id, number, patch))
    if kind < 0.16:
        call = {"type": "tool_call", "tool_call_id": f"c{seed}", "name": "find", "input": {}}
        result = {"type": "tool_result", "tool_call_id": f"c{seed}", "output": "word " * 40}
        messages = [NewMessage("assistant", [call]), NewMessage("tool", [result])]
    elif kind < 0.3:
        text = "more " * rng.randint(1, 3)
        messages = [message(text, "assistant", id=f"m{number}", open=rng.random() < 0.7)]
        messages = [replace(messages[0], usage=TokenUsage("m", number) if number else None)]
    else:
        return await random_write(service, rng, [context_id])
    return await outcome(
        service.appends.append(context_id, Append(messages, batch=True, create=True))
    )


def comparable(value: Any) -> Any:
    """A result without what belongs to one cluster: incarnation and archive position."""
    if hasattr(value, "archived_seq"):
        return replace(value, incarnation="", archived_seq=0)
    if isinstance(value, Appended | TurnStep):
        return replace(value, incarnation=None)
    if hasattr(value, "is_created"):
        return value.is_created, comparable(value.view)
    return value


async def visible(service: Service) -> dict[str, Any]:
    """All that clients can read: lists, policies, and of each context its history, the seqs of its
    message ids, and its windows in all formats and at all versions."""
    seen: dict[str, Any] = {
        "policies": await service.policies.list_policies(),
        "by time": await list_ids(service, limit=7, status="any", order="-updated_at"),
        "by message": await list_ids(service, limit=7, status="any", order="-last_message_at"),
        "active": await list_ids(service),
    }
    for context_id in seen["by time"]:
        view = await service.reads.get_context(context_id)
        messages = await history(service, context_id)
        reads = [ReadWindow(format=name) for name in FORMATS]
        reads += [ReadWindow(at_version=at, explain=True) for at in range(view.version + 1)]
        seen[f"view of {context_id}"] = comparable(view)
        for name, metadata in {
            "forks": {"forked_from": context_id},
            "peers": {key: str(value) for key, value in view.metadata.items()},
        }.items():
            seen[f"{name} of {context_id}"] = await list_ids(
                service, status="any", order="-last_message_at", metadata=metadata
            )
        seen[f"history of {context_id}"] = messages
        seen[f"ids of {context_id}"] = [
            await service.reads.find_seq(context_id, one["id"]) for one in messages if "id" in one
        ]
        for read in reads:
            window = await outcome(service.windows.window(context_id, read))
            with suppress(AttributeError):  # an error's code
                window = b"".join(window.pieces), window.etag
            seen[f"window of {context_id}, {read.format}, {read.at_version}"] = window
    return seen
