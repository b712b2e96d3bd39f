"""A hidden message keeps its pin until it is shown again, wherever its chat has moved."""

from context_node.state.apply.switches import pinned_seqs
from support.backups.moves import Move
from support.nodes.in_process import Served


async def test_a_message_that_is_shown_again_is_still_pinned(move: Move) -> None:
    async def arrange(one: Served) -> None:
        await one.chat("chat", "Hello", "Call me Ann.", "Thanks")
        await one.ask("PUT", "/contexts/chat/messages/2/pin")
        await one.ask("PUT", "/contexts/chat/messages/2/hidden")

    async with move(arrange) as one:
        await one.ask("DELETE", "/contexts/chat/messages/2/hidden")

        chat = one.node.service.writes.shards.replica_for("chat").context("chat")
        assert chat is not None and pinned_seqs(chat.window_extents()) == {2}
