"""The child process that runs a local embedding model: `python -m
context_node.jobs.embeddings.child MODEL`.

It prints one line of JSON once the model is loaded: `{}` or `{"error": …}`. Then it reads lines
with `[number, text]` and prints `{"number": …, "vector": […]}` for each, until standard input is
closed.

Texts are embedded one at a time, so that a vector never depends on other texts in a batch.
"""

import json
import os
import signal
import sys
from pathlib import Path
from typing import Any, Final

import numpy as np

TOKENS_MAX: Final = 256
"""Texts are truncated to this many tokens before they are embedded. Sentence Transformers uses the
same limit for all-MiniLM-L6-v2."""

GRAPHS: Final = ("onnx/model.onnx", "model.onnx")
POOLING: Final = "1_Pooling/config.json"


class LoadError(Exception):
    """The embedding model cannot be loaded. The message tells the administrator what to do."""


class OnnxModel:
    """An ONNX embedding model with its tokenizer, which runs on one CPU thread. The constructor
    raises `LoadError` if the model cannot be loaded."""

    def __init__(self, name: str) -> None:
        try:
            import onnxruntime
            from tokenizers import Tokenizer, Truncation
        except ImportError:
            raise LoadError(
                "A local model needs `pip install onnxruntime tokenizers huggingface-hub`, and a"
                " Python that onnxruntime supports. For an endpoint, set `embeddings_url`."
            ) from None
        is_cached = _find(name, *GRAPHS, may_download=False) is not None
        graph, vocabulary = _find(name, *GRAPHS), _find(name, "tokenizer.json")
        if graph is None or vocabulary is None:
            raise LoadError(
                f"`embeddings_model` {name!r} is no folder with model.onnx and tokenizer.json, and"
                " these files cannot be downloaded from the Hugging Face Hub."
            )
        tokenizer = Tokenizer.from_file(vocabulary)
        tokenizer.padding, tokenizer.truncation = None, Truncation(max_length=TOKENS_MAX)
        self._tokenizer = tokenizer.compile()
        pooling = _find(name, POOLING, may_download=not is_cached)
        self._takes_first = pooling is not None and bool(
            json.loads(pooling.read_text()).get("pooling_mode_cls_token")
        )
        options = onnxruntime.SessionOptions()
        options.intra_op_num_threads = options.inter_op_num_threads = 1
        self._session = onnxruntime.InferenceSession(
            str(graph), options, providers=["CPUExecutionProvider"]
        )

    def embed(self, text: str) -> list[float]:
        """Embed a text. Uses the model's sentence embedding if it has one, and otherwise pools the
        token vectors by their mean or the CLS token."""
        ids = np.array([self._tokenizer.encode(text).ids], np.int64)
        given = {
            "input_ids": ids,
            "attention_mask": np.ones_like(ids),
            "token_type_ids": np.zeros_like(ids),
            "position_ids": np.arange(ids.shape[1], dtype=np.int64)[None],
        }
        inputs = {each.name: given[each.name] for each in self._session.get_inputs()}
        names = [each.name for each in self._session.get_outputs()]
        name = "sentence_embedding" if "sentence_embedding" in names else names[0]
        output = self._session.run([name], inputs)[0][0]
        if output.ndim == 2:
            output = output[0] if self._takes_first else output.mean(axis=0)
        vector: list[float] = output.tolist()
        return vector


def _find(model: str, *files: str, may_download: bool = True) -> Path | None:
    """Return the local path of the first of `files` that an embedding model has, or None.

    `model` is a folder or a name on the Hugging Face Hub. Cached files are preferred to downloads,
    so this works offline.
    """
    if Path(model).is_dir():
        return next((path for file in files if (path := Path(model, file)).is_file()), None)
    from huggingface_hub import hf_hub_download

    for is_cached in (True, False) if may_download else (True,):
        for file in files:
            try:
                return Path(hf_hub_download(model, file, local_files_only=is_cached))
            except Exception:  # of the network, of the name or of the cache's folder
                continue
    return None


def main() -> None:
    # Responses get a private copy of stdout, so that a library's prints cannot corrupt them.
    output = os.fdopen(os.dup(1), "w", encoding="utf-8")
    os.dup2(2, 1)
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # Ctrl-C is for the node, which ends this process.
    # The node's requests come first when both processes compete for a CPU.
    os.nice(5)

    def write(response: dict[str, Any]) -> None:
        print(json.dumps(response), file=output, flush=True)

    try:
        model = OnnxModel(sys.argv[1])
    except LoadError as error:
        return write({"error": str(error)})
    except Exception as error:
        return write({"error": f"The model cannot be loaded: {str(error)[:300]}"})
    write({})
    for line in sys.stdin.buffer:
        number, text = json.loads(line)
        try:
            vector = model.embed(text)
        except Exception as error:  # Its text may quote the message.
            write({"number": number, "error": type(error).__name__})
        else:
            write({"number": number, "vector": vector})


if __name__ == "__main__":
    main()
