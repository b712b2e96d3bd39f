"""The memories of mem0, LangGraph and LlamaIndex behind HTTP, for `bench/recall/recall.py`.

    POST /conversations {"id", "texts"}    gives a conversation to each library
    POST /rankings {"id", "question"}      for each library, positions in `texts`, the best first
    POST /timings {"id", "question"}       the seconds of one search in mem0
    POST /v1/embeddings                    the model, as OpenAI's API, for the node
    GET /versions

All have the same model, and a text is embedded once for all. Each conversation has stores of its
own, in memory, so that no search has to skip another conversation or wait for a disk.
"""

import argparse
import asyncio
import contextlib
import json
import logging
import os
import time
import warnings
from collections.abc import Sequence
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from importlib.metadata import version
from pathlib import Path
from typing import Any

import llama_index.core  # type: ignore[import-not-found]
import mem0
import numpy
import onnxruntime
from fastembed.sparse.bm25 import Bm25
from huggingface_hub import hf_hub_download
from langgraph.store.memory import InMemoryStore
from llama_index.core.base.embeddings.base import BaseEmbedding  # type: ignore[import-not-found]
from llama_index.core.base.llms.types import ChatMessage  # type: ignore[import-not-found]
from llama_index.core.memory import VectorMemoryBlock  # type: ignore[import-not-found]
from llama_index.vector_stores.qdrant import QdrantVectorStore
from qdrant_client import AsyncQdrantClient
from tokenizers import Tokenizer, Truncation

MODEL, DIMENSIONS, TOKENS_MAX = "Xenova/all-MiniLM-L6-v2", 384, 256
RANKED = 400
"""Messages that each library returns: more than any budget holds."""
TIMED = 10
"""Results of a search that is timed."""


class Model:
    """all-MiniLM-L6-v2 as sentence-transformers runs it: the mean of the tokens, with length 1."""

    def __init__(self) -> None:
        tokenizer = Tokenizer.from_file(hf_hub_download(MODEL, "tokenizer.json"))
        tokenizer.padding = None
        tokenizer.truncation = Truncation(max_length=TOKENS_MAX)
        self._tokenizer = tokenizer.compile()
        options = onnxruntime.SessionOptions()
        options.intra_op_num_threads = 1
        onnxruntime.disable_telemetry_events()
        path = hf_hub_download(MODEL, "onnx/model.onnx")
        self._session = onnxruntime.InferenceSession(path, options)
        self._known: dict[str, Any] = {}

    def embed(self, text: str, _action: str | None = None) -> list[float]:
        """The vector of a text. mem0 calls it with a second argument."""
        if (vector := self._known.get(text)) is None:
            ids = numpy.array([self._tokenizer.encode(text).ids], numpy.int64)
            inputs = {"input_ids": ids, "attention_mask": ids * 0 + 1, "token_type_ids": ids * 0}
            mean = self._session.run(None, inputs)[0][0].mean(axis=0)
            vector = self._known[text] = mean / numpy.linalg.norm(mean)
        numbers: list[float] = vector.tolist()
        return numbers

    def forget(self, text: str) -> None:
        self._known.pop(text, None)


def role_at(position: int) -> str:
    return "assistant" if position % 2 else "user"


class Mem0:
    """`add(infer=False)` stores each message as it is. A search joins vectors and BM25."""

    def __init__(self, model: Model, texts: Sequence[str]) -> None:
        store = {"path": ":memory:", "embedding_model_dims": DIMENSIONS}
        unused = {"provider": "openai", "config": {"api_key": "unused"}}
        self._memory = mem0.Memory.from_config(
            {
                "vector_store": {"provider": "qdrant", "config": store},
                "history_db_path": ":memory:",
                "embedder": unused,
                "llm": unused,
            }
        )
        self._memory.embedding_model = model
        self._memory.vector_store._bm25_encoder = bm25()
        for at, text in enumerate(texts):
            message = {"role": role_at(at), "content": text}
            self._memory.add([message], user_id="user", metadata={"at": at}, infer=False)
        # mem0 goes on without keywords after any error, which would flatter us.
        if self._memory.vector_store.keyword_search(texts[0]) is None:
            raise RuntimeError("The keyword search of mem0 does not work.")

    def ranking(self, question: str, limit: int = RANKED) -> list[int]:
        found = self._memory.search(question, filters={"user_id": "user"}, top_k=limit, threshold=0)
        return [each["metadata"]["at"] for each in found["results"]]


def bm25() -> Any:
    """The encoder that mem0 makes, without its download of stop words: LlamaIndex has NLTK's."""
    english = next(Path(llama_index.core.__file__).parent.glob("_static/**/stopwords/english"))
    words = set(english.read_text("utf-8").split())
    folder = os.environ["MEM0_DIR"]
    return Bm25("Qdrant/bm25", folder, specific_model_path=folder, stopwords=words)


class LangGraph:
    """Its store with semantic search, and an item for each message."""

    def __init__(self, model: Model, texts: Sequence[str]) -> None:
        index = {"dims": DIMENSIONS, "embed": lambda texts: [model.embed(each) for each in texts]}
        self._store = InMemoryStore(index={**index, "fields": ["text"]})
        for at, text in enumerate(texts):
            self._store.put(("user",), str(at), {"text": text})

    def ranking(self, question: str) -> list[int]:
        return [
            int(each.key) for each in self._store.search(("user",), query=question, limit=RANKED)
        ]


class LlamaIndex:
    """Its `VectorMemoryBlock`, which stores each batch of messages as one text. A batch is a turn
    here, the least that its `Memory` hands over. The query is the question alone."""

    def __init__(self, model: Model, texts: Sequence[str]) -> None:
        class Embedding(BaseEmbedding):  # type: ignore[misc]
            def _get_text_embedding(self, text: str) -> list[float]:
                return model.embed(text)

            def _get_query_embedding(self, query: str) -> list[float]:
                return model.embed(query)

            async def _aget_query_embedding(self, query: str) -> list[float]:
                return model.embed(query)

        self._block = VectorMemoryBlock(
            vector_store=QdrantVectorStore("chat", aclient=AsyncQdrantClient(":memory:")),
            embed_model=Embedding(),
            similarity_top_k=RANKED // 2,
        )
        self._tagged = [f"<message role='{role_at(at)}'>{text}<" for at, text in enumerate(texts)]
        messages = [ChatMessage(role=role_at(at), content=text) for at, text in enumerate(texts)]

        async def fill() -> None:
            for at in range(0, len(messages), 2):
                await self._block.aput(messages[at : at + 2])

        asyncio.run(fill())

    def ranking(self, question: str) -> list[int]:
        text = asyncio.run(self._block.aget([ChatMessage(role="user", content=question)]))
        found = sorted((text.find(tagged), at) for at, tagged in enumerate(self._tagged))
        return [at for offset, at in found if offset >= 0]


class Memories:
    """What the routes do."""

    def __init__(self) -> None:
        self._model = Model()
        self._stores: dict[str, tuple[Mem0, LangGraph, LlamaIndex]] = {}

    def respond(self, path: str, body: Any) -> Any:
        model = self._model
        match path:
            case "/conversations":
                given = model, body["texts"]
                self._stores[body["id"]] = Mem0(*given), LangGraph(*given), LlamaIndex(*given)
                return {}
            case "/rankings":
                rankings = [each.ranking(body["question"]) for each in self._stores[body["id"]]]
                return dict(zip(("mem0", "LangGraph", "LlamaIndex"), rankings, strict=True))
            case "/timings":
                model.forget(body["question"])
                started = time.perf_counter()
                self._stores[body["id"]][0].ranking(body["question"], TIMED)
                return time.perf_counter() - started
            case "/v1/embeddings":
                vectors = enumerate(map(model.embed, body["input"]))
                return {"data": [{"index": at, "embedding": vector} for at, vector in vectors]}
        return {name: version(name) for name in ("mem0ai", "langgraph", "llama-index-core")}


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--port", type=int, required=True)
    port = parser.parse_args().port
    logging.getLogger("mem0.utils.spacy_models").setLevel(logging.ERROR)  # The page says so.
    warnings.filterwarnings("ignore", "Payload indexes have no effect")
    memories = Memories()

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
            response = json.dumps(memories.respond(self.path, json.loads(body or "{}"))).encode()
            self.send_response(200)
            self.send_header("Content-Type", "application/json")
            self.send_header("Content-Length", str(len(response)))
            self.end_headers()
            with contextlib.suppress(ConnectionError):  # The node has stopped.
                self.wfile.write(response)

        def do_GET(self) -> None:
            self.do_POST()

        def log_message(self, format: str, *arguments: Any) -> None:
            pass

    ThreadingHTTPServer(("127.0.0.1", port), Handler).serve_forever()


if __name__ == "__main__":
    main()
