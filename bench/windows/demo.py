"""`make demo`: runs `context-windows replay`, with LangChain's trimmer among the methods.

    demo.py [--data PATH] [OPTIONS OF THE COMMAND]

By default it downloads two real coding sessions from github.com/badlogic/pi-mono (MIT License, ©
2025 Mario Zechner). PATH is a checkout of that, or a file of your own conversations.
"""

import argparse
import os
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
sys.path[:0] = [str(ROOT / "bench" / "peers"), str(ROOT / "tests")]

from peer_builds import install  # noqa: E402
from support.formats.datasets import SAMPLE, pi_sessions  # noqa: E402


def main() -> None:
    parser = argparse.ArgumentParser(add_help=False)
    parser.add_argument("--data", type=Path)
    options, others = parser.parse_known_args()
    data, budgets = options.data and options.data.expanduser(), ["32000", "100000"]
    try:
        files = [data] if data and not data.is_dir() else pi_sessions(data)
    except SystemExit as failure:
        if data:
            raise
        print(f"{failure}\nGoing on with three short made-up conversations.\n", file=sys.stderr)
        files, budgets = [SAMPLE], ["2000"]
        others.insert(0, "--model=claude-sonnet-4-5")  # Opus caches nothing so short.
    if not any(word.startswith("--budget") for word in others):
        others += [f"--budget={each}" for each in budgets]
    path = os.pathsep.join([str(ROOT / "windows"), str(install("demo"))])
    command = [sys.executable, "-m", "context_windows", "replay", *map(str, files)]
    command += ["--plot", "build/replay.svg", *others]
    sys.exit(
        subprocess.run(command, env={**os.environ, "PYTHONPATH": path}, check=False).returncode
    )


if __name__ == "__main__":
    main()
