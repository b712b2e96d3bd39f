"""Compares the store's token counts with those of the original tokenizers.

The texts are in ten languages, Python and JSON (tests/tokens/texts.toml), and the conversations of
DATA. The first run installs the tokenizers into build/.

    make bench NAME=tokens ARGS=--record     # also renews tests/tokens/real_counts.json
"""

import argparse
import json
import os
import shutil
import subprocess
import sys
import tomllib
from pathlib import Path

from context_windows import tokens
from context_windows.models.catalog import model_profile

ROOT = Path(__file__).resolve().parents[2]
TEXTS = ROOT / "tests/tokens/texts.toml"
RECORDED = ROOT / "tests/tokens/real_counts.json"
TOKENIZERS = ROOT / "bench/peers/token_counts"
INSTALLED = ROOT / "build/peers/token_counts"
LOCKS = ("requirements.lock", "package.json", "package-lock.json")

MODELS = {
    "GPT": "gpt-5.2",
    "gpt-oss": "gpt-oss-120b",
    "GPT-4": "gpt-4-turbo",
    "Gemini": "gemini-3-pro",
    "Mistral": "mistral-large-latest",
    "DeepSeek": "deepseek-chat",
    "Qwen 3": "qwen3-max",
    "Qwen 3.6": "qwen3.6-27b",
    "Claude 2": "claude-opus-4-5",
    "Llama 3": "llama-3.3-70b",
}
"""A model for each original tokenizer. No later one of Claude is public."""


def install() -> None:
    """Install the locked packages into build/, unless they are already there."""
    if all(_is_installed(name) for name in LOCKS):
        return
    print("installing the tokenizers into build/peers/token_counts (only once, 500 MB)", flush=True)
    shutil.rmtree(INSTALLED, ignore_errors=True)
    python = [sys.executable, "-m", "uv", "pip", "install", "--quiet", "--python", sys.executable]
    python += ["--target", str(INSTALLED), "--no-deps", "--require-hashes"]
    subprocess.run([*python, "-r", TOKENIZERS / "requirements.lock"], check=True)
    for name in LOCKS[1:]:
        shutil.copy(TOKENIZERS / name, INSTALLED)
    options = ["--ignore-scripts", "--no-audit", "--no-fund", "--silent"]
    subprocess.run(["npm", "ci", *options], cwd=INSTALLED, check=True)
    shutil.copy(TOKENIZERS / LOCKS[0], INSTALLED)


def _is_installed(name: str) -> bool:
    installed = INSTALLED / name
    return installed.exists() and installed.read_bytes() == (TOKENIZERS / name).read_bytes()


def real_counts(texts: list[str]) -> dict[str, list[int]]:
    ran = subprocess.run(
        [sys.executable, TOKENIZERS / "real_counts.py", INSTALLED / "node_modules"],
        input=json.dumps(texts),
        stdout=subprocess.PIPE,
        text=True,
        env={**os.environ, "PYTHONPATH": str(INSTALLED)},
        check=True,
    )
    counts: dict[str, list[int]] = json.loads(ran.stdout)
    return counts


def conversation_texts(path: Path) -> dict[str, list[str]]:
    """What people and models wrote, and what tools returned, in conversations of OpenAI's
    format."""
    chat: list[str] = []
    results: list[str] = []
    for line in path.read_text("utf-8").splitlines():
        for message in json.loads(line)["messages"]:
            kept = results if message["role"] == "tool" else chat
            kept.append(message.get("content") or "")
    return {"chat": chat, "tool results": results}


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--record", action="store_true", help="renew the counts that tests use")
    parser.add_argument("--data", type=Path, default=ROOT / "bench/sample_conversations.jsonl")
    options = parser.parse_args()
    install()
    texts = tomllib.loads(TEXTS.read_text("utf-8"))
    if options.record:
        recorded = real_counts(list(texts.values()))
        table = {
            family: dict(zip(texts, counts, strict=True)) for family, counts in recorded.items()
        }
        RECORDED.write_text(json.dumps(table, indent=1) + "\n", "utf-8")
    groups = {name: [text] for name, text in texts.items()}
    groups |= conversation_texts(options.data)
    real = real_counts([text for group in groups.values() for text in group])
    print(f"{'store / original':16}" + "".join(f"{family:>14}" for family in MODELS))
    lowest = dict.fromkeys(MODELS, 9.9)
    start = 0
    for name, group in groups.items():
        row = f"{name:16}"
        for family, model in MODELS.items():
            tokenizer = model_profile(model).tokenizer
            ours = sum(tokens.count_text(tokenizer, text) for text in group)
            theirs = sum(real[family][start : start + len(group)])
            lowest[family] = min(lowest[family], ours / theirs)
            row += f"{ours:>7}/{theirs:<6}"
        print(row)
        start += len(group)
    print(f"{'lowest ratio':16}" + "".join(f"{ratio:>14.3f}" for ratio in lowest.values()))


if __name__ == "__main__":
    main()
