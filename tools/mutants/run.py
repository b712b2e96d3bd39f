"""`make mutants`: plants small bugs in modules with mutmut, and prints those that no test notices.

    make mutants FILE=node/context_node/service/answers/entries/steps.py
    make mutants FILE="…/writes.py …/handouts.py" ARGS="tests/turns/test_steps.py -k pause"

ARGS are pytest's. Unless they name tests, the quick tests that import the module are used. A
mutant takes effect only in pytest's own process, so this suits pure modules.

mutmut works on a copy in build/mutants/, and changes no file of the repository.
"""

import argparse
import ast
import difflib
import json
import os
import shutil
import subprocess
import sys
from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Literal

ROOT = Path(__file__).resolve().parents[2]
LOCK = Path(__file__).with_name("requirements.lock")
BUILD = ROOT / "build/mutants"

PACKAGES = (
    "node/context_node",
    "library/context_windows",
    "gateway/context_gateway",
    "operator/context_operator",
    "clients/python/contextstore",
)
EXAMPLE = "make mutants FILE=node/context_node/service/answers/entries/steps.py"

Result = Literal["killed", "survived", "untested", "unclear"]

RESULTS: dict[int | None, Result] = {
    0: "survived",
    **dict.fromkeys((1, 3), "killed"),
    **dict.fromkeys((36, 24, -24, 152, 255), "killed"),  # It has made a test hang.
    **dict.fromkeys((5, 33), "untested"),
}
"""By the exit code that mutmut records for a mutant."""


class UsageError(Exception):
    pass


@dataclass(frozen=True, slots=True)
class Module:
    """A module of the product."""

    package: Path
    """The folder of its top package."""
    path: Path

    @property
    def import_path(self) -> Path:
        return self.path.relative_to(self.package.parent)

    @property
    def name(self) -> str:
        return ".".join(self.import_path.with_suffix("").parts).removesuffix(".__init__")


@dataclass(frozen=True, slots=True)
class Mutant:
    function: str
    line: int
    result: Result
    diff: str
    """Empty unless somebody has to read it."""


def main(arguments: Sequence[str]) -> int:
    parser = argparse.ArgumentParser(
        prog="make mutants",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
        usage=argparse.SUPPRESS,
        allow_abbrev=False,
    )
    parser.add_argument("--files", default="", help=argparse.SUPPRESS)
    known, for_pytest = parser.parse_known_args(arguments)
    try:
        modules = modules_named(known.files.split())
        tests, options = split_tests(for_pytest)
        tests = tests or sorted({test for module in modules for test in tests_of(module)})
    except UsageError as error:
        print(error, file=sys.stderr)
        return 2

    print("Tests:", *tests, flush=True)
    packages = install_mutmut()
    with TemporaryDirectory(prefix="run-", dir=BUILD) as name:
        folder = Path(name)
        prepare(folder, modules, tests, options)
        if not run_mutmut(folder, packages):
            return 1
        print(report({module: [*read_mutants(folder, module)] for module in modules}))
    return 0


def modules_named(names: Sequence[str]) -> list[Module]:
    """Return the modules at these paths. Raises `UsageError`."""
    if not names:
        raise UsageError(f"Name the module to change, as in: {EXAMPLE}")
    modules = []
    for name in names:
        path = (ROOT / name).resolve()
        if not path.exists():
            raise UsageError(f"{name} does not exist. Give its whole path, as in: {EXAMPLE}")
        if not (path.is_file() and path.suffix == ".py"):
            raise UsageError(f"{name} is no Python file. Name a module, as in: {EXAMPLE}")
        package = next((ROOT / top for top in PACKAGES if path.is_relative_to(ROOT / top)), None)
        if package is None:
            raise UsageError(f"{name} is in none of the packages {', '.join(PACKAGES)}.")
        modules.append(Module(package, path))
    return [*dict.fromkeys(modules)]


def split_tests(arguments: Sequence[str]) -> tuple[list[str], list[str]]:
    """Split pytest's arguments into its tests and its options. Raises `UsageError`."""
    tests, options = [], []
    for argument in arguments:
        name, separator, test = argument.partition("::")
        path = (ROOT / name).resolve()
        if not path.is_relative_to(ROOT / "tests"):
            options.append(argument)
        elif path.exists():
            tests.append(f"{path.relative_to(ROOT)}{separator}{test}")
        else:
            raise UsageError(f"{name} does not exist. Correct ARGS, or leave it out.")
    return tests, options


def tests_of(module: Module) -> list[str]:
    """Return the test files that import a module, or else those that import a module which does.
    Raises `UsageError` if there are none."""
    test_files = [*ROOT.glob("tests/*/test_*.py")]
    found = _importing(test_files, {module.name})
    if not found:
        users = _importing([*module.package.rglob("*.py")], {module.name})
        found = _importing(test_files, {Module(module.package, path).name for path in users})
    if not found:
        raise UsageError(f"No test imports {module.name}. Name its tests with ARGS=tests/….")
    return sorted(str(path.relative_to(ROOT)) for path in found)


def _importing(paths: Sequence[Path], names: Collection[str]) -> list[Path]:
    """Return the files that import one of the modules `names`."""
    parents = {name.rpartition(".")[0] for name in names}
    found = []
    for path in paths:
        source = path.read_text("utf-8")
        may_import = any(parent in source for parent in parents)  # Parsing all takes seconds.
        if may_import and any(name in names for name in _imports(source)):
            found.append(path)
    return found


def _imports(source: str) -> Iterator[str]:
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom) and node.module:
            yield node.module
            yield from (f"{node.module}.{alias.name}" for alias in node.names)


def install_mutmut() -> Path:
    """Install the locked packages unless that is done, and return their folder."""
    folder = BUILD / f"packages-{sys.implementation.cache_tag}"
    installed = folder / LOCK.name
    if not (installed.exists() and installed.read_bytes() == LOCK.read_bytes()):
        print(f"Installing mutmut into {folder.relative_to(ROOT)} (only once)", flush=True)
        shutil.rmtree(folder, ignore_errors=True)
        install = [str(Path(sys.executable).with_name("uv")), "pip", "install", "--quiet"]
        place = ["--python", sys.executable, "--target", str(folder)]
        subprocess.run([*install, *place, "--require-hashes", "-r", str(LOCK)], check=True)
        shutil.copyfile(LOCK, installed)
    return folder


def prepare(
    folder: Path, modules: Sequence[Module], tests: Sequence[str], options: Sequence[str]
) -> None:
    """Make a project for mutmut, which expects the packages at its top."""
    packages = {module.package for module in modules}
    for package in packages:
        (folder / package.name).symlink_to(package)
    # mutmut runs the tests in this folder. It would copy them all if they were in the project.
    (folder / "mutants").mkdir()
    (folder / "mutants/tests").symlink_to(ROOT / "tests")
    settings = {
        "source_paths": sorted(package.name for package in packages),
        "only_mutate": [str(module.import_path) for module in modules],
        "pytest_add_cli_args_test_selection": tests,
        "pytest_add_cli_args": ["-m", "not slow", "-p", "no:cacheprovider", *options],
        "use_git_change_detection": False,
    }
    lines = [f"{name} = {json.dumps(value)}" for name, value in settings.items()]
    project = (ROOT / "pyproject.toml").read_text("utf-8")
    text = "\n".join([project, "[tool.mutmut]", *lines, ""])
    (folder / "pyproject.toml").write_text(text, "utf-8")


def run_mutmut(folder: Path, packages: Path) -> bool:
    """Returns whether it has tried the mutants. If not, it has printed why."""
    children = str(os.process_cpu_count())
    command = [sys.executable, "-P", "-m", "mutmut", "run", "--max-children", children]
    environment = {**os.environ, "PYTHONPATH": str(packages), "PYTHONHASHSEED": "0"}
    # Its progress would fill a file with thousands of lines.
    output = None if sys.stdout.isatty() else subprocess.PIPE
    done = subprocess.run(command, cwd=folder, env=environment, stdout=output, text=True)
    if done.returncode:
        print(done.stdout or "", flush=True)
        advice = "The tests must pass, and one must call the module. ARGS=tests/… names others."
        print(f"mutmut could not try the mutants. {advice}", file=sys.stderr)
    return not done.returncode


def read_mutants(folder: Path, module: Module) -> Iterator[Mutant]:
    """Read mutmut's own files, because `mutmut show` takes a second for each mutant."""
    mutated = folder / "mutants" / module.import_path
    lines = mutated.read_text("utf-8").split("\n")
    meta = json.loads(Path(f"{mutated}.meta").read_text("utf-8"))
    spans = json.loads(Path(f"{mutated}.spans").read_text("utf-8"))["spans"]

    def source_of(copy: str, function: str) -> list[str]:
        first, last = spans[copy]
        source = "\n".join(lines[first - 1 : last])
        return source.replace(copy, function.rpartition(".")[2]).strip("\n").split("\n")

    for key, exit_code in meta["exit_code_by_key"].items():
        # The copies of `f` are `x_f__mutmut_1` and so on, and those of `C.f` are `xǁCǁf__mutmut_1`.
        copy = key.rpartition(".")[2]
        stem = copy.rpartition("__mutmut_")[0]
        function = stem[2:].replace("ǁ", ".")
        result, diff = RESULTS.get(exit_code, "unclear"), ""
        if result in ("survived", "unclear"):
            diff = _diff(source_of(f"{stem}__mutmut_orig", function), source_of(copy, function))
        yield Mutant(function, meta["source_span_by_key"][key][0], result, diff)


def _diff(old: Sequence[str], new: Sequence[str]) -> str:
    _, _, *lines = *difflib.unified_diff(old, new, n=0, lineterm=""), "", ""
    return "\n".join(line for line in lines if line.startswith(("-", "+")))


def report(mutants: dict[Module, list[Mutant]]) -> str:
    """Return the survivors, the functions that no test calls, and the counts of each module."""
    findings, counts = [], []
    for module, own in mutants.items():
        path = module.path.relative_to(ROOT)
        for mutant in sorted(own, key=lambda mutant: mutant.line):
            if mutant.diff:
                doubt = " (its tests could not run)" if mutant.result == "unclear" else ""
                findings.append(f"{path}:{mutant.line} in {mutant.function}{doubt}\n{mutant.diff}")
        if untested := {mutant.function for mutant in own if mutant.result == "untested"}:
            findings.append(f"{path}: no test calls {', '.join(sorted(untested))}")
        results = Counter(mutant.result for mutant in own)
        order: tuple[Result, ...] = "killed", "survived", "untested", "unclear"
        shares = [f"{results[result]} {result}" for result in order if results[result]]
        counts.append(f"{path}: {', '.join([f'{len(own)} mutants', *shares])}")
    return "\n" + "\n\n".join([*findings, "\n".join(counts)])


if __name__ == "__main__":
    try:
        sys.exit(main(sys.argv[1:]))
    except KeyboardInterrupt:
        sys.exit(130)
