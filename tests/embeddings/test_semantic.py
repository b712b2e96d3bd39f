"""The strategy `semantic` evicts the turns that are least related to the recent ones."""

from pathlib import Path

from support.nodes.clusters import until
from support.nodes.embedding_models import topic_model
from support.nodes.served_nodes import Served, served

FILLER = " and so on" * 8


async def first_turn_stays(node: Served, strategy: str, first: str, last: str) -> bool:
    """Talk of `first`, then of other things, then of `last`, and overflow the window."""
    config = {"recent_turns": 2} if strategy == "semantic" else {}
    policy = {"strategy": strategy, "config": config}
    name = f"{strategy}-{len(await node.ids())}"
    await node.chat(name, policy=policy, token_budget=400)
    for text in (first, "soup", "railway", "broth", "platform", last):
        messages = [{"role": role, "content": text + FILLER} for role in ("user", "assistant")]
        await node.ask("POST", f"/contexts/{name}/messages", {"messages": messages})

    async def is_embedded() -> bool:
        found = await node.ask("GET", f"/contexts/{name}/search?q=x")
        return found["embeddings"] in ("off", "complete")

    await until(is_embedded)
    assert len((await node.ask("GET", f"/contexts/{name}/context"))["messages"]) == 12
    await node.chat(name, FILLER * 2)
    window = await node.ask("GET", f"/contexts/{name}/context")
    seqs = [message["seq"] for message in window["messages"]]
    assert seqs[-3:] == [11, 12, 13]
    assert 3 not in seqs
    assert window["used_tokens"] <= 200
    return seqs[:2] == [1, 2]


async def test_without_a_model_shared_words_keep_a_turn(tmp_path: Path) -> None:
    async with served(tmp_path) as node:
        assert await first_turn_stays(node, "semantic", "terrier", "terrier")
        assert not await first_turn_stays(node, "semantic", "terrier", "puppy")
        assert not await first_turn_stays(node, "last_n", "terrier", "terrier")


async def test_with_a_model_a_shared_topic_keeps_a_turn(tmp_path: Path) -> None:
    async with topic_model() as model, served(tmp_path, embeddings=model.options()) as node:
        assert await first_turn_stays(node, "semantic", "terrier", "puppy")


async def test_a_batch_and_a_streamed_answer_carry_an_order_too(tmp_path: Path) -> None:
    policy = {"strategy": "semantic", "config": {"recent_turns": 1}}
    texts = ("terrier", "soup", "railway", "broth", "platform", "cooking", "terrier")
    turns = [{"role": "user", "content": text + FILLER} for text in texts]
    answer = {"id": "a", "role": "assistant", "content": "Well", "open": True}
    async with served(tmp_path) as node:
        await node.chat("batch", policy=policy, token_budget=180)
        await node.ask("POST", "/contexts/batch/messages", {"messages": turns})
        await node.chat("stream", policy=policy, token_budget=240)
        saved = await node.ask("POST", "/contexts/stream/messages", {"messages": [*turns, answer]})
        change = {"path": ["content"], "text": FILLER * 2}
        delta = {"id": "a", "base_version": saved["version"], "changes": [change]}
        await node.ask("POST", "/contexts/stream/deltas", delta)
        for name in ("batch", "stream"):
            window = await node.ask("GET", f"/contexts/{name}/context")
            seqs = [message["seq"] for message in window["messages"]]
            assert 1 in seqs and 2 not in seqs, name
