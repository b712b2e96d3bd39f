"""Finds the regular expressions in Python source, and how each is used."""

import ast
import re
from collections.abc import Iterator, Mapping, Sequence
from importlib import import_module
from importlib.util import find_spec
from itertools import product, starmap
from pathlib import Path
from typing import Any, NamedTuple

_FLAGS_POSITION = {"compile": 1, "split": 3, "sub": 4, "subn": 4} | dict.fromkeys(
    ("match", "fullmatch", "search", "findall", "finditer"), 2
)
_NO_MATCHING = {"escape", "error", "Match", "Pattern", *re.RegexFlag.__members__}


class Use(NamedTuple):
    """A pattern and the way it is run."""

    name: str
    """The module, and the constant or the function that has the pattern."""
    pattern: str | bytes
    flags: int
    method: str
    """`match`, `fullmatch` or `search`. All other uses, and unknown ones, count as a search."""


class Unreadable(Exception):
    """The source may have a pattern that cannot be tested."""


def modules_in(packages: Sequence[Path]) -> dict[str, str]:
    """The source of each module of these packages, by its name."""
    return {
        ".".join(file.relative_to(package.parent).with_suffix("").parts): file.read_text("utf-8")
        for package in packages
        for file in sorted(package.rglob("*.py"))
    }


def uses_in(
    modules: Mapping[str, str], samples: Mapping[str, Sequence[dict[str, Any]]]
) -> list[Use]:
    """All calls of `re`, and all arguments named `pattern`, such as that of msgspec's `Meta`.

    `samples` has values for the local variables that a pattern is built from, by `Use.name`.
    Raises Unreadable."""
    uses: list[Use] = []
    for module, source in modules.items():
        if not re.search(r"import.*\b(re|regex)\b|from (re|regex) |pattern=", source):
            continue
        tree = ast.parse(source)
        parents = {child: node for node in ast.walk(tree) for child in ast.iter_child_nodes(node)}
        for call, function, pattern, flags in _calls(module, parents):
            ancestors = _ancestors(call, parents)
            name = f"{module}.{_owner(ancestors)}"
            methods = {function}
            if function == "compile":
                methods = _methods(module, call, parents, modules)
            for variables in samples.get(name, [{}]):
                try:
                    values = [_values(x, ancestors, module, variables) for x in (pattern, flags)]
                except NameError as error:
                    raise Unreadable(f"{name}: {error}. Give sample values for it.") from None
                uses += starmap(Use, product([name], *values, sorted(map(_kind, methods))))
    return list(dict.fromkeys(use for use in uses if use.pattern))


def _calls(
    module: str, parents: Mapping[ast.AST, ast.AST]
) -> Iterator[tuple[ast.AST, str, ast.expr, ast.expr]]:
    """Each call with the name of its function in `re`, its pattern and its flags."""
    no_flags = ast.Constant(0)
    for node, parent in parents.items():
        match node:
            case (
                ast.ImportFrom(module="re" | "regex") | ast.alias("regex") | ast.alias("re", str())
            ):
                raise Unreadable(f"{module}: write `import re`, so that its patterns are found.")
            case ast.Call(ast.Attribute(ast.Name("re"), function)) if function in _FLAGS_POSITION:
                flags = node.args[_FLAGS_POSITION[function] :]
                flags += [each.value for each in node.keywords if each.arg == "flags"]
                yield node, function, node.args[0], (*flags, no_flags)[0]
            case ast.Name("re") if (used := getattr(parent, "attr", "")) not in _NO_MATCHING:
                if used not in _FLAGS_POSITION or getattr(parents[parent], "func", None) != parent:
                    raise Unreadable(f"{module}:{node.lineno}: call the function of `re` directly.")
            case ast.keyword("pattern", value):
                is_meta = isinstance(parent, ast.Call) and "Meta" in ast.unparse(parent.func)
                yield node, "search" if is_meta else "fullmatch", value, no_flags


def _ancestors(node: ast.AST, parents: Mapping[ast.AST, ast.AST]) -> list[ast.AST]:
    """From the parent up to the module."""
    return [parents[node], *_ancestors(parents[node], parents)] if node in parents else []


def _owner(ancestors: Sequence[ast.AST]) -> str:
    """The name of the outermost function or variable."""
    for node in reversed(ancestors):
        match node:
            case ast.FunctionDef(name) | ast.AsyncFunctionDef(name):
                return name
            case ast.Assign([ast.Name(name)]) | ast.AnnAssign(ast.Name(name)):
                return name
    return ""


def _methods(
    module: str, call: ast.AST, parents: Mapping[ast.AST, ast.AST], modules: Mapping[str, str]
) -> set[str]:
    """The methods that are called on a compiled pattern. "" stands for any other use."""
    match parents[call]:
        case ast.Attribute(attr=method):
            return {method}
        case ast.Assign([ast.Name(name)]) | ast.AnnAssign(ast.Name(name)) if isinstance(
            parents[parents[call]], ast.Module
        ):
            methods = {
                "" if _starts_inside(parent, parents.get(parent)) else getattr(parent, "attr", "")
                for node, parent in parents.items()
                if isinstance(node, ast.Name) and node.id == name and isinstance(node.ctx, ast.Load)
            }
            for other, source in modules.items():
                if other != module and not name.startswith("_") and name in source:
                    methods.update(re.findall(rf"\b{name}\.(\w+)\(", source))
            return methods - {"pattern"} or {""}
    return {""}


def _starts_inside(method: ast.AST, call: ast.AST | None) -> bool:
    """`match(text, position)` may be called for each position, and so is as costly as a search."""
    return (
        isinstance(call, ast.Call) and call.func is method and len(call.args + call.keywords) == 2
    )


def _kind(method: str) -> str:
    return method if method in ("match", "fullmatch") else "search"


def _values(
    expression: ast.expr, ancestors: Sequence[ast.AST], module: str, variables: dict[str, Any]
) -> list[Any]:
    """The value of an expression, or all its values in a comprehension. Raises NameError."""
    loops = [loop for node in reversed(ancestors) for loop in _loops(node, expression)]
    code = ast.unparse(ast.ListComp(expression, loops) if loops else ast.List([expression]))
    scope = {"re": re} | variables
    while True:
        try:
            return list(eval(code, scope))
        except NameError as error:
            assigned = [
                statement.value
                for node in ancestors
                if isinstance(node, ast.FunctionDef)
                for statement in node.body
                if isinstance(statement, ast.Assign)
                and ast.unparse(statement.targets[0]) == error.name
            ]
            name = str(error.name)
            if len(assigned) == 1:
                (scope[name],) = _values(assigned[0], ancestors, module, variables)
            # Only now, because a module may need an SDK that is not installed.
            elif find_spec(module) and hasattr(imported := import_module(module), name):
                scope[name] = getattr(imported, name)
            else:
                raise


def _loops(node: ast.AST, expression: ast.expr) -> list[ast.comprehension]:
    """The loops of a comprehension that set a variable of the expression, without their filters."""
    return [
        ast.comprehension(loop.target, loop.iter, [], 0)
        for loop in getattr(node, "generators", [])
        if _names(loop.target) & _names(expression)
    ]


def _names(expression: ast.expr) -> set[str]:
    return {node.id for node in ast.walk(expression) if isinstance(node, ast.Name)}
