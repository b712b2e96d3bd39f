"""Vectors of messages that only the archive has."""

import asyncio
from pathlib import Path
from typing import Any

import pytest

from context_node.jobs.embeddings.store import remove_vectors
from support.api.service_calls import append
from support.archive.archived_nodes import archived_node
from support.machine.embedding_models import topic_model
from support.nodes.clusters import until


@pytest.mark.slow
def test_lost_vectors_of_trimmed_messages_are_computed_from_the_archive(
    tmp_path: Path, dsn: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("NO_PROXY", "127.0.0.1")
    monkeypatch.setattr("context_node.jobs.embeddings.indexer.RESCAN_S", 0.05)
    first, second = asyncio.run(search_in_two_lives(tmp_path, dsn))
    assert first == second
    assert [hit.snippet for hit in second.results] == ["Our terrier barks."]


async def search_in_two_lives(tmp_path: Path, dsn: str) -> list[Any]:
    """The second life has no vectors, and only the archive has the messages."""
    found = []
    async with topic_model() as model:
        for texts in (("Our terrier barks.", "The railway is closed.", "Salty broth."), ()):
            remove_vectors(str(tmp_path))
            options = model.options()
            async with archived_node(tmp_path, dsn, tail_keep=0, embeddings=options) as node:
                if texts:
                    await append(node.service, "c", *texts)
                    await node.archived()
                assert node.trimmed_seq("c") == 3

                async def complete() -> Any:
                    hits = await node.service.searches.search("c", "puppy", 5)
                    return hits.embeddings == "complete" and hits

                found.append(await until(complete))
    return found
