"""Runs the tests with which a release ran its manual, against a later product.

They get a folder in the shape of a clone. Its tests, manual and examples are the release's. Its
clients, library and server are the product's.
"""

import json
import re
import shutil
import subprocess
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path

from support.machine.manual import ROOT
from support.nodes.processes import clean_environment
from support.previous_manual.blocks import Block, Manual
from support.previous_manual.names import PACKAGES

OF_THE_RELEASE = "README.md", "bench", "docs", "examples", "pyproject.toml", "tests", "tools"
TYPESCRIPT = Path("clients/typescript")
MORE_TESTS = ROOT / "tests/previous_manual/more_tests.py"
EXTENSION = "node/context_node/_native.abi3.so"

READS_MANUAL = re.compile(r'/docs/|"\./manual\.mjs"')
"""Finds the tests in TypeScript that run blocks of the manual."""

OWN_IMPORT = re.compile(r"(?m)^( *from )(?=context(?:store|_windows|_node|_gateway|_operator)\b)")
INTERNAL_IMPORT = re.compile(
    r"(?m)^( *from )(?=contextstore\.core|context_windows\.(?!frameworks|responses)"
    r"|context_node\.(?!cli import main)|context_gateway|context_operator)"
)

TRACES = {
    "python": '__import__("pathlib").Path(__import__("os").environ["TRACES"], "{}").touch()',
    "ts": "// @ts-ignore\n"
    ';process.getBuiltinModule("fs").writeFileSync(`${{process.env.TRACES}}/{}`, "");',
    "sh": '(status=$?; touch "$TRACES/{}"; exit $status)',
    "sql": r'\! touch "$TRACES/{}"',
}
"""A statement that leaves a file. Each block gets one, which shows whether a test has run it."""
LINE_LIMIT = re.compile(r'(?:splitlines\(\)\)|split\("\\n"\)\.length) <= \d+')
DIALECTS = {"py": "python", "bash": "sh"}


class OldTests:
    """The tests of the release in `source`, and the product in `product`.

    `folder` is overwritten, but keeps the packages that earlier runs have installed.
    """

    def __init__(self, source: Path, manual: Manual, product: Path, folder: Path) -> None:
        self._folder = folder
        self._traces = folder / "build/traces"
        _clear(folder)
        _copy_release(source, folder)
        _add_product(product, folder)
        _keep_libraries(source, folder)
        _keep_internals(source, folder)
        _allow_for_traces(folder)
        self._traces.mkdir(parents=True)
        # The READMEs of the packages are behind links into the product, which must stay as it is.
        self._blocks = [block for block in manual.blocks if block.file.startswith(OF_THE_RELEASE)]
        for number, block in reversed([*enumerate(self._blocks)]):
            _add_trace(folder / block.file, block, number)

    def run(self, tests: Sequence[str]) -> set[str]:
        """Return the tests that fail. Raises `RuntimeError` if pytest cannot run them all."""
        path = ":".join(str(self._folder / each) for each in PACKAGES)
        # With CI, a test whose programs are missing fails, and is not skipped.
        environment = clean_environment(CI="true", PYTHONPATH=path, TRACES=str(self._traces))
        options = "-q", "-n2", "--dist=worksteal", "--cache-clear", "--timeout=1200", "--tb=short"
        command = [sys.executable, "-m", "pytest", *options, "-ofaulthandler_timeout=0", *tests]
        code = subprocess.run(command, cwd=self._folder, env=environment).returncode
        if code == 0:
            return set()
        if code != 1:
            raise RuntimeError("pytest has not run the tests. Does the release have all of them?")
        return set(json.loads((self._folder / ".pytest_cache/v/cache/lastfailed").read_bytes()))

    def edit(self, edits: Mapping[str, str]) -> None:
        """Replace texts in the manual. Raises `LookupError` if it lacks one."""
        files = {self._folder / block.file for block in self._blocks}
        for old, new in edits.items():
            changed = [file for file in files if old in file.read_text("utf-8")]
            if not changed:
                raise LookupError(f"The manual does not have {old!r}.")
            for file in changed:
                file.write_text(file.read_text("utf-8").replace(old, new), "utf-8")

    def blocks_run(self) -> set[Block]:
        return {self._blocks[int(file.name)] for file in self._traces.iterdir()}


def _clear(folder: Path) -> None:
    for stale in ("build/traces", TYPESCRIPT / "src"):
        shutil.rmtree(folder / stale, ignore_errors=True)
    folder.mkdir(parents=True, exist_ok=True)


def _copy_release(source: Path, folder: Path) -> None:
    for name in (*OF_THE_RELEASE, TYPESCRIPT / "test"):
        _copy(source / name, folder / name)
    for file in (folder / TYPESCRIPT).glob("test/*.test.mjs"):
        if not READS_MANUAL.search(file.read_text("utf-8")):
            file.unlink()
    shutil.copy(MORE_TESTS, folder / "tests/test_more.py")


def _add_product(product: Path, folder: Path) -> None:
    for name in PACKAGES:
        (folder / name).unlink(missing_ok=True)
        (folder / name).symlink_to(product / name)
    # Node.js would follow a link, and load a second AI SDK from there.
    for path in (product / TYPESCRIPT / "src", *(product / TYPESCRIPT).glob("*.json")):
        _copy(path, folder / TYPESCRIPT / path.name)


def _keep_libraries(source: Path, folder: Path) -> None:
    """An app has one AI SDK, so the client gets the release's. The types of two would conflict."""
    manifest = folder / TYPESCRIPT / "package.json"
    old = json.loads((source / TYPESCRIPT / "package.json").read_bytes())["devDependencies"]
    manifest.write_text(json.dumps(json.loads(manifest.read_bytes()) | {"devDependencies": old}))
    shutil.copy(source / TYPESCRIPT / "package-lock.json", manifest.parent)


def _keep_internals(source: Path, folder: Path) -> None:
    """The product's internals may change freely. So the few that the old tests use as their tools
    come from the release, as the package `previous`."""
    previous = folder / "tests/previous"
    for name in PACKAGES:
        for package in (source / name).glob("context*/__init__.py"):
            _copy(package.parent, previous / package.parent.name)
    if not (source / EXTENSION).exists():  # As in server_names.py.
        shutil.copy(ROOT / EXTENSION, previous / "context_node")
    for file in (folder / "tests").rglob("*.py"):
        if "node_modules" not in file.parts:
            imports = OWN_IMPORT if file.is_relative_to(previous) else INTERNAL_IMPORT
            file.write_text(imports.sub(r"\1previous.", file.read_text("utf-8")), "utf-8")
    # The workers in this folder run as scripts, with only their own folder on the path.
    beside_workers = folder / "tests/support/clients/previous"
    beside_workers.unlink(missing_ok=True)
    beside_workers.symlink_to(previous)


def _allow_for_traces(folder: Path) -> None:
    """Some old tests limit the lines of a block, to which its trace adds up to two."""
    tests = *folder.glob("tests/*/test_*.py"), *(folder / TYPESCRIPT).glob("test/*.test.mjs")
    for file in tests:
        file.write_text(LINE_LIMIT.sub(r"\g<0> + 2", file.read_text("utf-8")), "utf-8")


def _add_trace(file: Path, block: Block, number: int) -> None:
    language = DIALECTS.get(block.language, block.language)
    if language not in TRACES:
        return
    trace, text = TRACES[language].format(number), file.read_text("utf-8")
    start, end = block.span
    if language != "python":
        text = f"{text[:end]}{trace}\n{text[end:]}"
    else:
        # A worker's loop never ends, so the trace comes first. Some tests count a block's lines.
        separator = "; " if block.code.startswith(("import ", "from ")) else "\n"
        text = text[:start] + trace + separator + text[start:]
    file.write_text(text, "utf-8")


def _copy(path: Path, target: Path) -> None:
    if path.is_dir():
        ignored = shutil.ignore_patterns("node_modules", "__pycache__")
        shutil.copytree(path, target, ignore=ignored, dirs_exist_ok=True)
    else:
        shutil.copy(path, target)
