"""H8: the erasure of a user includes their chats' threads, whatever the threads' metadata says."""

from contextlib import AsyncExitStack, nullcontext
from pathlib import Path

import pytest

from context_node.state.shard.list_filter import CHECKPOINTS_SIGN
from support.backups.moves import previous_level
from support.nodes.in_process import served


@pytest.mark.parametrize("is_finalized", [True, False])
async def test_a_thread_goes_with_its_chats_user(tmp_path: Path, is_finalized: bool) -> None:
    async with AsyncExitStack() as stack:
        stack.enter_context(nullcontext() if is_finalized else previous_level())
        one = await stack.enter_async_context(served(tmp_path))
        for user in "ann", "bob":
            await one.chat(user, metadata={"user": user})
            thread = {"langgraph": "checkpoints", "thread_id": user}
            await one.chat(f"{user}{CHECKPOINTS_SIGN}0", metadata=thread)

        receipt = await one.ask("POST", "/erasures", {"metadata": {"user": "ann"}})

        assert receipt["complete"] and receipt["ids"] == ["ann", f"ann{CHECKPOINTS_SIGN}0"]
        assert sorted(await one.ids()) == ["bob", f"bob{CHECKPOINTS_SIGN}0"]
