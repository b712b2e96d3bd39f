"""aiohttp is used only through its public API, so that its fixes reach our port."""

import ast
from collections.abc import Iterator
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
PUBLIC_MODULES = {"aiohttp", "aiohttp.web", "aiohttp.typedefs", "aiohttp.http_exceptions"}


def find_internals(source: str) -> Iterator[str]:
    """Imports of other modules of aiohttp, subclasses of its classes, and private members."""
    nodes = list(ast.walk(ast.parse(source)))
    imported = {"aiohttp"}
    for node in nodes:
        match node:
            case ast.ImportFrom(str(module), names) if module.startswith("aiohttp"):
                imported |= {name.asname or name.name for name in names}
                if module not in PUBLIC_MODULES or any(
                    name.name.startswith(("_", "web_", "http_")) for name in names
                ):
                    yield ast.unparse(node)
            case ast.Import(names):
                modules = {name.name for name in names if name.name.startswith("aiohttp")}
                yield from modules - PUBLIC_MODULES
    for node in nodes:
        match node:
            case ast.ClassDef(bases=bases):
                yield from (
                    ast.unparse(base)
                    for base in bases
                    if ast.unparse(base).partition(".")[0] in imported
                )
            case ast.Attribute(owner, name) if name.startswith("_") and not name.endswith("__"):
                if ast.unparse(owner) not in ("self", "cls", "os"):
                    yield ast.unparse(node)


@pytest.mark.slow
def test_no_code_uses_internals_of_aiohttp() -> None:
    paths = [*ROOT.glob("node/context_node/**/*.py"), *ROOT.glob("operator/**/*.py")]
    sources = {path: path.read_text("utf-8") for path in paths}
    users = {path: source for path, source in sources.items() if "aiohttp" in source}
    assert len(users) > 10
    assert [(path, use) for path in users for use in find_internals(users[path])] == []


@pytest.mark.parametrize(
    "source",
    [
        "from aiohttp.web_protocol import ERROR",
        "from aiohttp import web_protocol",
        "import aiohttp.http_writer",
        "from aiohttp import web\nclass Connection(web.RequestHandler): ...",
        "request.content._buffer",
    ],
)
def test_each_kind_of_use_is_found(source: str) -> None:
    assert len(list(find_internals(source))) == 1
