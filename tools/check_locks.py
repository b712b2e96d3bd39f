"""Checks, without the network, that the lock files match pyproject.toml.

Every direct dependency is locked in an allowed version. Every locked package has a hash. All
packages that `.venv` can have are in dev.lock, in the same versions. No lock file names a host or a
path.
"""

import json
import re
import sys
import tomllib
from collections.abc import Iterator
from pathlib import Path

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

import programs

ROOT = Path(__file__).resolve().parent.parent
PIN = re.compile(r"^([A-Za-z0-9._-]+)==([^\s;\\]+)")


def pins(lock: Path) -> dict[str, set[str]]:
    """The locked versions by package name. Markers for Python versions or platforms can give a
    package several versions."""
    found: dict[str, set[str]] = {}
    for line in lock.read_text().splitlines():
        if match := PIN.match(line):
            found.setdefault(canonicalize_name(match[1]), set()).add(match[2])
    return found


def unmet(requirements: list[str], lock: Path) -> Iterator[str]:
    locked = pins(lock)
    for text in requirements:
        requirement = Requirement(text)
        versions = locked.get(canonicalize_name(requirement.name), set())
        if not versions:
            yield f"{lock.name}: {requirement.name} is not locked; run `make lock`"
        for version in sorted(versions):
            if not requirement.specifier.contains(version, prereleases=True):
                yield (
                    f"{lock.name}: {requirement.name}=={version} is outside"
                    f" {requirement.specifier}; run `make lock`"
                )


def unclean(lock: Path) -> Iterator[str]:
    lines = lock.read_text().splitlines()
    for number, line in enumerate(lines, start=1):
        if "://" in line or re.search(r"(^|\s)/\w", line):
            yield f"{lock.name}:{number}: the line names a host or a path: {line.strip()}"
        if PIN.match(line) and not (number < len(lines) and "--hash=sha256:" in lines[number]):
            yield f"{lock.name}:{number}: the package has no hash: {line.strip()}"


def problems() -> Iterator[str]:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())
    runtime: list[str] = project["project"]["dependencies"]
    # The server has a copy of these, so it needs what they need.
    names = {Requirement(text).name for text in runtime}
    for folder in ("library", "clients/python"):
        own = tomllib.loads((ROOT / folder / "pyproject.toml").read_text())["project"]
        for needed in map(Requirement, own["dependencies"]):
            if needed.name not in names and (needed.marker is None or needed.marker.evaluate()):
                yield f"pyproject.toml: the dependencies lack {needed}, which {folder} needs"
        runtime = [*runtime, *own["dependencies"]]
    extras: dict[str, list[str]] = project["project"]["optional-dependencies"]
    build: list[str] = project["build-system"]["requires"]
    base, operator, dev, builder = (
        ROOT / f"requirements/{name}.lock" for name in ("node", "operator", "dev", "build")
    )
    for name, group in project["dependency-groups"].items():
        yield from unmet(group, ROOT / f"requirements/{name}.lock")
    yield from unmet(runtime, base)
    yield from unmet([*runtime, *extras["operator"], *extras["tracing"]], operator)
    yield from unmet([*runtime, *extras["dev"], *build], dev)
    dev_pins = pins(dev)
    for subset in (base, operator, builder):
        for name, versions in pins(subset).items():
            if not versions <= dev_pins.get(name, set()):
                yield (
                    f"{subset.name}: {name} {sorted(versions)} differs from {dev.name}; run `make"
                    " lock`"
                )
    patterns = "tests/*/*/requirements.in", "tools/*/requirements.in", "bench/peers/**/*.in"
    for source in (path for pattern in patterns for path in ROOT.glob(pattern)):
        wanted = re.findall(r"^\w[^#\n]*", source.read_text(), re.MULTILINE)
        yield from unmet(wanted, source.with_suffix(".lock"))
        yield from unclean(source.with_suffix(".lock"))
    for lock in ROOT.glob("requirements/*.lock"):
        yield from unclean(lock)
    locked = json.loads(programs.LOCK.read_text())
    for name, program in programs.PROGRAMS.items():
        if locked.get(name, {}).get("specs") != program.specs:
            yield f"{programs.LOCK.name}: {name} has changed; run `make lock`"


def main() -> int:
    found = list(problems())
    for problem in found:
        print(problem, file=sys.stderr)
    if not found:
        print("lock files: up to date")
    return 1 if found else 0


if __name__ == "__main__":
    sys.exit(main())
