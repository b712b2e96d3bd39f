"""`make demo`: runs `context-windows replay` on real logs of Claude Code and Codex.

    demo.py [--data PATH] [OPTIONS OF THE COMMAND]

By default it downloads them from github.com/entireio/entire-graph (MIT License). PATH is a clone of
that repository, or a file or folder of your conversations.
"""

import argparse
import os
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
sys.path[:0] = [str(ROOT / "bench" / "peers"), str(ROOT / "tests")]

from agent_logs import BRANCH, git, with_budgets  # noqa: E402
from peer_builds import install  # noqa: E402
from support.formats.datasets import SAMPLE, download  # noqa: E402

COMMIT = "7789048c1f7b7d311939f8021a5572699d598676"
URL = f"https://raw.githubusercontent.com/entireio/entire-graph/{COMMIT}"
LOGS = {
    "03/f6f6ac2f1f/0": "f6837d039c98f9535210c297213e5c63e20210ff9450f3b3225576351d987633",
    "13/a55a80ec0f/0": "43b5376b341d04f3a9cfe1e7d05938d8f9f8b851d296fef0ec88daf384272e28",
    "37/7577cb791e/0": "1b2371dd79f17423a2e51c38bc5bdb81262094f76b2e757de650c811011140bf",
    "4b/18f6ff334a/0": "6bdf4bc905aee6387637fc478c427462950179d498f6180448d63363498e2fa1",
    "54/fb8b1d18b6/0": "9180e8edb4fce32544ebfafbea0421a1da5b15116df1d8b166e773ce71eac03e",
    "a3/b944375aa8/0": "019029c4f68333c72c4655a3700b3e34b71f0579e8b99c366e19b8302e51c6f9",
    "b2/d2a005254a/0": "37ae9c1e6fed091c69b4f8cb4ecac30c5b74824f8dd499308e3b20cad28850c4",
    "b9/713a917b91/0": "ead57f1bbdbb68dc3b92871a047fb1d34326f7323e74efc1b6099ddfed6f7e8c",
    "cc/5b40fec726/0": "d4d87202d67abd06a72887e161f2e22ad26e168943ac24ed9a0eb8b479a040c7",
    "fa/3c8337b5a4/0": "993bf280d9c1e7a4ae45e3b5da5cfefeb974a71eec7cbf5c3af31214b92c24a1",
}
"""The SHA-256 of each log, by its folder. These are the sessions of the commit that have at least
50 model calls and less than 2 MB. Together they have 10 MB."""

MADE_UP = """\
The real logs could not be downloaded. THIS SAMPLE IS MADE UP: three short conversations, which only
show how the command works. Its figures say nothing about real savings."""


def main() -> None:
    parser = argparse.ArgumentParser(add_help=False)
    parser.add_argument("--data", type=Path)
    options, others = parser.parse_known_args()
    data, is_made_up = options.data and options.data.expanduser(), False
    try:
        files = [data] if data and not is_repository(data) else real_logs(data)
    except SystemExit as failure:
        if data:
            raise
        print(f"{failure}\n\n{MADE_UP}\n", flush=True)
        files, is_made_up = [SAMPLE], True
        # Opus caches nothing so short.
        others = with_budgets(["--model=claude-sonnet-4-5", *others], 2_000)
    path = os.pathsep.join([str(ROOT / "library"), str(install("demo"))])
    plot = "build/made-up-replay.svg" if is_made_up else "build/replay.svg"
    command = [sys.executable, "-m", "context_windows", "replay", *map(str, files)]
    command += ["--plot", plot, *with_budgets(others, 32_000, 64_000)]
    done = subprocess.run(command, env={**os.environ, "PYTHONPATH": path}, check=False)
    if is_made_up:
        print(f"\n{MADE_UP}")
    sys.exit(done.returncode)


def is_repository(path: Path) -> bool:
    """Whether it is the top of a checkout, or a bare repository."""
    return (path / ".git").exists() or ((path / "HEAD").is_file() and (path / "objects").is_dir())


def real_logs(repository: Path | None) -> list[Path]:
    """The files of `LOGS`, from a clone or downloaded once. Raises `SystemExit` with advice."""
    files = []
    for folder, sha256 in LOGS.items():
        path = f"{folder}/full.jsonl"
        target = ROOT / "build/data/entire-graph" / f"{folder.replace('/', '')}.jsonl"
        if repository:
            log = git(repository, "cat-file", "blob", f"{COMMIT}:{path}") or sys.exit(
                f"{repository} is no clone of entireio/entire-graph with the branch {BRANCH}."
                " For the logs of another repository, run `make bench NAME=logs DATA=…`."
            )
            target.parent.mkdir(parents=True, exist_ok=True)
            target.write_bytes(log)
        files.append(download(f"{URL}/{path}", sha256, target))
    return files


if __name__ == "__main__":
    main()
