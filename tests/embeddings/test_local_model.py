"""A local model in its own process."""

import sys
from pathlib import Path
from urllib.parse import quote

import pytest

from context_node.base.config.settings import EmbeddingOptions
from context_node.jobs.embeddings.model import LocalModel
from context_node.jobs.summaries.calls import RunError
from support.nodes.clusters import until
from support.nodes.in_process import served

pytestmark = pytest.mark.skipif(
    sys.version_info >= (3, 15), reason="onnxruntime has no wheel for Python 3.15"
)

ANSWERS = {
    "What pet do they own?": "Bruno, our terrier, chewed through another leash.",
    "Which foods make her ill?": "I am allergic to peanuts and shellfish.",
    "automobile trouble": "The car broke down on the motorway again.",
}


@pytest.mark.slow
async def test_a_folder_without_a_model_gives_an_error_that_names_the_files(tmp_path: Path) -> None:
    model = LocalModel(str(tmp_path))
    with pytest.raises(RunError, match=r"no folder with model\.onnx and tokenizer\.json"):
        await model.start()
    await model.close()


@pytest.mark.slow
@pytest.mark.full
async def test_the_real_minilm_finds_paraphrases_also_after_its_process_died(
    tmp_path: Path,
) -> None:
    """It downloads 90 MB once."""
    options = EmbeddingOptions("Xenova/all-MiniLM-L6-v2", timeout_s=60)
    async with served(tmp_path, embeddings=options) as node:

        async def best(question: str) -> str:
            async def complete() -> list[dict[str, str]] | None:
                found = await node.ask("GET", f"/contexts/c/search?q={quote(question)}")
                return found["results"] or [{}] if found["embeddings"] == "complete" else None

            return (await until(complete, deadline_s=240))[0].get("snippet", "")

        await node.chat("c", "The invoice is due on Friday. " * 200, *ANSWERS.values())
        assert {question: await best(question) for question in ANSWERS} == ANSWERS
        node.node.node.embeddings._model._provider._process.kill()
        await node.chat("c", "We fly to Lisbon in May.")
        assert await best("trip to Portugal") == "We fly to Lisbon in May."
