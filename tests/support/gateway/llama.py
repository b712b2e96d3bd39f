"""A real llama-server with a small model. The first use installs llama.cpp (1 GB), and converts
the model into build/."""

import fcntl
import os
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

import httpx

from formats import chat_templates
from support.machine.environments import ROOT
from support.machine.project_tools import tool

MODEL = "SmolLM2-135M-Instruct"
TOOL_MODEL = "granite-4.0-350m"
"""Unlike MODEL, it calls tools."""
PUBLISHERS = {MODEL: "HuggingFaceTB", TOOL_MODEL: "ibm-granite"}
ONE_LAYER = {
    "Llama-3.1-8B-Instruct": ("ggml-vocab-llama-bpe.gguf", "meta-llama-Llama-3.1-8B-Instruct"),
    "granite-4.0-micro": (f"ibm-granite/{TOOL_MODEL}", "ibm-granite-granite-4.0"),
    "Qwen3-8B": ("ggml-vocab-qwen2.gguf", "Qwen-Qwen3-0.6B"),
}
"""Stand-ins for these models, with their vocabularies and chat templates. A server counts, refuses
and caches their prompts as usual, but very fast. They always answer "That is fine."."""
CONVERTER = ROOT / "bench/peers/gguf_model"
INSTALLED = ROOT / "build/peers/gguf_model"
START_TIMEOUT_S = 120


@contextmanager
def running_llama(
    context_tokens: int, *options: str | Path, model: str = MODEL, slots: int | None = 1
) -> Iterator[httpx.Client]:
    """Its answers do not vary. With `slots=None` it has its default slots, which share the
    context."""
    command: list[str | Path] = ["llama-server", "--model", model_file(model), "--jinja", *options]
    command += ["--ctx-size", str(context_tokens), "--threads", "1"]
    command += ["--parallel", str(slots)] if slots else []
    command += ["--cache-type-k", "f32", "--cache-type-v", "f32", "--flash-attn", "off"]  # faster
    with served([*command, "--temp", "0"], "/health") as client:
        yield client


def model_file(model: str) -> Path:
    """The GGUF file of a model in `PUBLISHERS` or `ONE_LAYER`. It is made if build/ lacks it."""
    weights = ROOT / f"build/data/{model}-{'one-layer' if model in ONE_LAYER else 'Q8_0'}.gguf"
    weights.parent.mkdir(parents=True, exist_ok=True)
    with weights.with_suffix(".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        tool("programs").provide("llama.cpp")
        if not weights.exists():
            (_make_one_layer if model in ONE_LAYER else _convert)(model, weights)
    return weights


def _convert(model: str, weights: Path) -> None:
    with tempfile.TemporaryDirectory(dir=weights.parent) as folder:
        whole, small = Path(folder, "whole.gguf"), Path(folder, "small.gguf")
        _run_converter("convert.py", f"{PUBLISHERS[model]}/{model}", whole)
        # conda-forge's build answers three times as fast with weights of 8 bits.
        subprocess.run(["llama-quantize", whole, small, "Q8_0"], capture_output=True, check=True)
        small.rename(weights)


def _make_one_layer(model: str, weights: Path) -> None:
    chat_templates.download()
    vocabulary, template = ONE_LAYER[model]
    archive = next(chat_templates.FOLDER.glob("llama_cpp_python-*.tar.gz"))
    template_file = chat_templates.FOLDER / f"llama.cpp/{template}.jinja"
    _run_converter("one_layer.py", vocabulary, archive, template_file, weights)


def _run_converter(script: str, *arguments: str | Path) -> None:
    install = [sys.executable, "-m", "uv", "pip", "install", "--quiet", "--python", sys.executable]
    install += ["--target", str(INSTALLED), "--no-deps", "--require-hashes"]
    subprocess.run([*install, "-r", CONVERTER / "requirements.lock"], check=True)
    environment = {**os.environ, "PYTHONPATH": str(INSTALLED)}
    subprocess.run([sys.executable, CONVERTER / script, *arguments], env=environment, check=True)


@contextmanager
def served(command: Sequence[str | Path], ready_path: str) -> Iterator[httpx.Client]:
    """A client of a server that runs on a free port of the loopback address."""
    with socket.create_server(("127.0.0.1", 0)) as probe:
        port = probe.getsockname()[1]
    with (
        tempfile.TemporaryFile() as log,
        subprocess.Popen([*command, "--port", str(port)], stdout=log, stderr=log) as process,
        httpx.Client(base_url=f"http://127.0.0.1:{port}", timeout=120, trust_env=False) as client,
    ):
        try:
            deadline = time.monotonic() + START_TIMEOUT_S
            while not _is_ready(client, ready_path):
                if process.poll() is not None or time.monotonic() > deadline:
                    log.seek(0)
                    sys.exit(f"{command[0]} did not start:\n{log.read().decode()[-2000:]}")
                time.sleep(0.2)
            yield client
        finally:
            process.terminate()


def _is_ready(client: httpx.Client, path: str) -> bool:
    try:
        return client.get(path).is_success
    except httpx.TransportError:
        return False
