"""Recorded conversations for benchmarks and tests, as `{"id", "messages"}` in OpenAI's format.

The large set is from tau-bench (Yao et al., 2024, arXiv:2406.12045; MIT License, © 2024 Sierra):
200 conversations of a gpt-4o agent that calls tools, with a user whom a model simulates.
"""

import gzip
import hashlib
import http.client
import json
import sys
import urllib.request
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parents[3]
SAMPLE = ROOT / "bench" / "sample_conversations.jsonl"
"""Three made-up conversations."""
TAU_BENCH_URL = (
    "https://raw.githubusercontent.com/sierra-research/tau-bench/"
    "59a200c6d575d595120f1cb70fea53cef0632f6b/historical_trajectories/gpt-4o-airline.json"
)
TAU_BENCH_SHA256 = "e9e6c0297660c537f83d4fd9c476ce7a9a86ecd2784874b7bfc13be598e37bfa"
PI_URL = (
    "https://raw.githubusercontent.com/badlogic/pi-mono/83378aad7e74a0e2bb8f37c007a9685fb4609d8a"
)
PI_FOLDER = "packages/coding-agent/test/fixtures"
PI_SHA256 = {
    "before-compaction.jsonl": "56f9cf221541c09091cf082ad2ed0c4b4931ef5e8857a42dc623afae35a2e59c",
    "large-session.jsonl": "cf73261911d2357108adc2d599751e0f19480e0af5a56e20c1e7a7e72aff41fe",
}


def tau_bench() -> Path:
    """The file of tau-bench (4 MB), downloaded once. Raises `SystemExit` with advice."""
    return download(TAU_BENCH_URL, TAU_BENCH_SHA256, ROOT / "build/data/gpt-4o-airline.json")


def pi_sessions(checkout: Path | None = None) -> list[Path]:
    """The files of two coding sessions (3 MB), from a checkout of badlogic/pi-mono or downloaded
    once. Raises `SystemExit` with advice."""
    if checkout is None:
        return [
            download(f"{PI_URL}/{PI_FOLDER}/{name}", sha256, ROOT / "build/data" / name)
            for name, sha256 in PI_SHA256.items()
        ]
    found = sorted((checkout.expanduser() / PI_FOLDER).glob("*.jsonl"))
    return found or sys.exit(f"{checkout} is no checkout of badlogic/pi-mono; give one, or a file.")


def download(url: str, sha256: str, target: Path) -> Path:
    """Download a file, unless `target` has it. Raises `SystemExit` with advice."""
    if target.exists() and hashlib.sha256(target.read_bytes()).hexdigest() == sha256:
        return target
    print(f"Downloading {url}", file=sys.stderr)
    advice = "Get the file otherwise, and add DATA=FILE."
    try:
        with urllib.request.urlopen(url, timeout=60) as response:
            content = response.read()
    except (OSError, http.client.HTTPException) as error:
        sys.exit(f"The download failed: {error}\n{advice}")
    if hashlib.sha256(content).hexdigest() != sha256:
        sys.exit(f"The download does not have the SHA-256 {sha256}.\n{advice}")
    target.parent.mkdir(parents=True, exist_ok=True)
    target.write_bytes(content)
    return target


def read_conversations(path: Path) -> list[dict[str, Any]]:
    """Read JSON Lines or a file of tau-bench, plain or gzip. Raises `SystemExit` with advice."""
    expected = 'Expected a line {"id": …, "messages": […]} for each one, or a file of tau-bench.'
    try:
        content = path.expanduser().read_bytes()
        content = gzip.decompress(content) if path.suffix == ".gz" else content
        if content.lstrip().startswith(b"["):
            found = [_from_trajectory(run) for run in json.loads(content)]
        else:
            lines = [json.loads(line) for line in content.splitlines() if line.strip()]
            found = [{"id": line["id"], "messages": line["messages"]} for line in lines]
    except (OSError, EOFError, ValueError, LookupError, TypeError) as error:
        sys.exit(f"Cannot read conversations from {path}: {error!r}\n{expected}")
    return found or sys.exit(f"{path} has no conversation.\n{expected}")


def _from_trajectory(run: dict[str, Any]) -> dict[str, Any]:
    messages = [
        {name: value for name, value in message.items() if value is not None}
        for message in run["traj"]
    ]
    return {"id": f"task-{run['task_id']}-{run['trial']}", "messages": messages}
