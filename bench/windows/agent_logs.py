"""`make bench NAME=logs DATA=REPOSITORY`: replays the logs of real coding agents.

Some projects publish these logs on the git branch `entire/checkpoints/v1`, for example
entireio/cli, obsessiondb/chkit and entireio/entire-graph on GitHub. REPOSITORY is a clone with that
branch. The longest copy of each session is extracted into build/logs/, and those with at least 50
model calls and 50,000 tokens are replayed. Other options go to `context-windows replay`.
"""

import argparse
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
BRANCH = "entire/checkpoints/v1"
LONG_LOGS = "--min-calls=50", "--min-tokens=50000"

_SESSION_ID = re.compile(rb'"(?:sessionId|session_id|id)": ?"([\w-]{8,100})"')


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--data", type=Path, required=True, help="make passes DATA")
    parser.add_argument("--out", type=Path, help="the folder for the logs")
    parser.add_argument("--extract-only", action="store_true")
    options, others = parser.parse_known_args()
    repository = options.data.expanduser().resolve()
    folder = options.out or ROOT / "build/logs" / repository.name
    print(f"{extract(repository, folder)} sessions are in {folder}.", file=sys.stderr)
    if not options.extract_only:
        command = [sys.executable, "-m", "context_windows", "replay", str(folder), "--all"]
        command += [*LONG_LOGS, f"--plot={folder}.svg", *with_budgets(others, 32_000, 64_000)]
        sys.exit(subprocess.run(command, check=False).returncode)


def with_budgets(options: list[str], *budgets: int) -> list[str]:
    """The options of a replay, with these budgets unless they have their own."""
    has_own = any(word.startswith("--budget") for word in options)
    return options if has_own else [*options, *(f"--budget={each}" for each in budgets)]


def extract(repository: Path, folder: Path) -> int:
    """Write the longest copy of each session to SESSION.jsonl. Returns the number of sessions."""
    sizes: dict[str, int] = {}
    checkpoints = _checkpoints(repository)
    folder.mkdir(parents=True, exist_ok=True)
    for checkpoint, log in _logs(repository, checkpoints):
        found = _SESSION_ID.search(log)
        session = found[1].decode() if found else checkpoint.replace("/", "")
        if len(log) > sizes.get(session, 0):
            sizes[session] = (folder / f"{session}.jsonl").write_bytes(log)
    return len(sizes)


def git(repository: Path, *words: str) -> bytes | None:
    """The output of a command; None if it fails."""
    done = subprocess.run(["git", "-C", repository, *words], capture_output=True, check=False)
    return None if done.returncode else done.stdout


def _checkpoints(repository: Path) -> dict[tuple[str, ...], str]:
    """For each distinct log, the blobs of its files and a folder that has them. A long log goes on
    in full.jsonl.001."""
    listings = (git(repository, "ls-tree", "-r", name) for name in (f"origin/{BRANCH}", BRANCH))
    if not (listing := next(filter(None, listings), None)):
        sys.exit(f"{repository} is no git repository with the branch {BRANCH}; clone one in full.")
    blobs: dict[str, list[str]] = {}
    for line in listing.decode().splitlines():
        about, path = line.split("\t")
        checkpoint, _, name = path.rpartition("/")
        if name.startswith("full.jsonl"):
            blobs.setdefault(checkpoint, []).append(about.split()[2])
    return {tuple(each): checkpoint for checkpoint, each in blobs.items()}


def _logs(repository: Path, checkpoints: dict[tuple[str, ...], str]) -> Iterator[tuple[str, bytes]]:
    incomplete = 0
    for blobs, checkpoint in checkpoints.items():
        files = [git(repository, "cat-file", "blob", blob) for blob in blobs]
        if None in files:
            incomplete += 1
        else:
            yield checkpoint, b"".join(each.rstrip(b"\n") + b"\n" for each in files if each)
    if incomplete:
        print(f"Left out: {incomplete} copies whose files the clone lacks", file=sys.stderr)


if __name__ == "__main__":
    main()
