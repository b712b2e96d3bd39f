"""Plants a bug by replacing parts of a module's source when it is imported.

A part that is not in the source exactly once is an error. Otherwise a change of the source could
disable a planted bug unnoticed.
"""

import importlib.abc
import importlib.machinery
import importlib.util
import sys
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from types import ModuleType


@dataclass(frozen=True)
class Mutant:
    """A planted bug."""

    name: str
    cites: str
    """The rule that the bug breaks (docs/promises.md, docs/internals/architecture.md), and
    reports of the same bug in other systems."""
    edits: tuple[tuple[str, str, str], ...]
    """(module, part of its source, replacement)"""


def edited(source: str, edits: Sequence[tuple[str, str]]) -> str:
    """The source with each part replaced. Raises ValueError for a part that does not occur exactly
    once."""
    for old, new in edits:
        if source.count(old) != 1:
            raise ValueError(
                f"this part occurs {source.count(old)} times in the source, not once:\n{old}"
            )
        source = source.replace(old, new)
    return source


def module_source(module: str) -> str:
    spec = importlib.machinery.PathFinder.find_spec(module, _search_path(module))
    if spec is None or spec.origin is None:
        raise ValueError(f"the module {module} does not exist")
    return Path(spec.origin).read_text()


def module_with(part: str) -> str:
    """The module whose source has `part`. Raises ValueError unless exactly one has it."""
    root = Path(__file__).parents[3]
    paths = [*root.glob("node/context_node/**/*.py"), *root.glob("library/context_windows/**/*.py")]
    found = [path for path in paths if part in path.read_text()]
    if len(found) != 1:
        raise ValueError(f"this part occurs in {len(found)} modules, not in one:\n{part}")
    return ".".join(found[0].relative_to(root).with_suffix("").parts[1:])


def _search_path(module: str) -> list[str] | None:
    parent = module.rpartition(".")[0]
    if not parent:
        return None
    return list(importlib.import_module(parent).__path__)


class _Planter(importlib.abc.MetaPathFinder, importlib.abc.Loader):
    def __init__(self, mutant: Mutant) -> None:
        self._edits: dict[str, list[tuple[str, str]]] = {}
        for module, old, new in mutant.edits:
            self._edits.setdefault(module, []).append((old, new))

    def find_spec(
        self, fullname: str, path: object = None, target: object = None
    ) -> importlib.machinery.ModuleSpec | None:
        if fullname not in self._edits:
            return None
        found = importlib.machinery.PathFinder.find_spec(fullname, _search_path(fullname))
        assert found is not None and found.origin is not None
        return importlib.util.spec_from_file_location(
            fullname, found.origin, loader=_Source(fullname, found.origin, self._edits[fullname])
        )


class _Source(importlib.machinery.SourceFileLoader):
    def __init__(self, name: str, path: str, edits: Sequence[tuple[str, str]]) -> None:
        super().__init__(name, path)
        self._edits = edits

    def exec_module(self, module: ModuleType) -> None:
        source = edited(Path(self.path).read_text(), self._edits)
        exec(compile(source, self.path, "exec"), module.__dict__)


def plant(mutant: Mutant) -> None:
    """Plant a bug. Raises RuntimeError if one of its modules is already imported."""
    for module in {module for module, _, _ in mutant.edits}:
        if module in sys.modules:
            raise RuntimeError(f"{module} was imported before the bug was planted")
    sys.meta_path.insert(0, _Planter(mutant))
