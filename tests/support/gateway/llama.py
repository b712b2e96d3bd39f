"""A real llama-server with SmolLM2-135M-Instruct. The first use installs llama.cpp (1 GB), and
converts the model into build/."""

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

from support.machine.environments import ROOT
from support.machine.project_tools import tool

MODEL = "SmolLM2-135M-Instruct"
CONVERTER = ROOT / "bench/peers/gguf_model"
INSTALLED = ROOT / "build/peers/gguf_model"
WEIGHTS = ROOT / f"build/data/{MODEL}-Q8_0.gguf"
START_TIMEOUT_S = 120


@contextmanager
def running_llama(context_tokens: int, *options: str | Path) -> Iterator[httpx.Client]:
    """Its answers do not vary."""
    WEIGHTS.parent.mkdir(parents=True, exist_ok=True)
    with WEIGHTS.with_suffix(".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        tool("programs").provide("llama.cpp")
        _convert()
    command: list[str | Path] = ["llama-server", "--model", WEIGHTS, "--jinja", *options]
    command += ["--ctx-size", str(context_tokens), "--parallel", "1", "--threads", "1"]
    command += ["--cache-type-k", "f32", "--cache-type-v", "f32", "--flash-attn", "off"]  # faster
    with served([*command, "--temp", "0"], "/health") as client:
        yield client


def _convert() -> None:
    """Make the model's file, unless build/ has it."""
    if WEIGHTS.exists():
        return
    install = [sys.executable, "-m", "uv", "pip", "install", "--quiet", "--python", sys.executable]
    install += ["--target", str(INSTALLED), "--no-deps", "--require-hashes"]
    subprocess.run([*install, "-r", CONVERTER / "requirements.lock"], check=True)
    environment = {**os.environ, "PYTHONPATH": str(INSTALLED)}
    with tempfile.TemporaryDirectory(dir=WEIGHTS.parent) as folder:
        whole, small = Path(folder, "whole.gguf"), Path(folder, "small.gguf")
        subprocess.run(
            [sys.executable, CONVERTER / "convert.py", whole], env=environment, check=True
        )
        # conda-forge's build answers three times as fast with weights of 8 bits.
        subprocess.run(["llama-quantize", whole, small, "Q8_0"], capture_output=True, check=True)
        small.rename(WEIGHTS)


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
