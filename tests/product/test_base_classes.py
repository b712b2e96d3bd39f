"""No class has more than one base that holds behaviour, so a method is easy to find."""

import ast
import importlib
import inspect
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]


def holds_behaviour(base: type) -> bool:
    """Whether a class or an ancestor has a method with more than a docstring or `...`."""
    return any(
        not (isinstance(statement, ast.Expr) and isinstance(statement.value, ast.Constant))
        for ancestor in base.__mro__
        if ancestor.__module__ not in ("builtins", "typing")
        for method in ast.walk(ast.parse(inspect.getsource(ancestor)))
        if isinstance(method, ast.FunctionDef | ast.AsyncFunctionDef)
        for statement in method.body
    )


def test_no_class_has_two_bases_with_behaviour() -> None:
    counts = {}
    for folder in (ROOT / "node", ROOT / "operator"):
        for file in folder.glob("context_*/**/*.py"):
            module = ".".join(file.relative_to(folder).with_suffix("").parts)
            for node in ast.walk(ast.parse(file.read_text("utf-8"))):
                if isinstance(node, ast.ClassDef) and len(node.bases) > 1:
                    bases = getattr(importlib.import_module(module), node.name).__bases__
                    counts[f"{module}.{node.name}"] = sum(map(holds_behaviour, bases))

    assert counts
    assert [name for name, count in counts.items() if count > 1] == []
