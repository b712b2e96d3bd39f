"""Names the ways in which the node lets a request change a chat, all of which a random chat must
use: each route, and each field and each choice in the requests of turns."""

import re
from collections.abc import Iterator
from functools import cache
from typing import Any

from msgspec.inspect import LiteralType, Metadata, Type, UnionType, type_info

from context_node.http.app import all_routes
from context_node.http.routing import Route

OF_TURNS = "beginTurn", "writeTurn", "stopAnswers", "withdrawAnswer"
"""The routes whose body tells which kind of request it is."""


def all_uses() -> set[str]:
    uses = {route.name for route in _writing_routes()}
    for route in (each for each in _writing_routes() if each.name in OF_TURNS):
        for field in type_info(route.body).fields:
            name = f"{route.name}.{field.encode_name}"
            uses |= {f"{name}={at}" for at in _choices(field.type) if at != field.default} or {name}
    return uses


def uses_in(method: str, path: str, body: Any) -> Iterator[str]:
    path = path.partition("?")[0]
    for route in _writing_routes():
        if route.method == method and _pattern(route.path).fullmatch(path):
            yield route.name
            for field, value in (body or {}).items() if route.name in OF_TURNS else ():
                yield f"{route.name}.{field}"
                if isinstance(value, str):
                    yield f"{route.name}.{field}={value}"


@cache
def _writing_routes() -> list[Route]:
    """Those for apps that write, and those of a context that do."""
    routes = [route for route in all_routes() if route.is_write and route.method != "GET"]
    return [at for at in routes if at.scope != "admin" or at.path.startswith("/v1/contexts")]


@cache
def _pattern(path: str) -> re.Pattern[str]:
    return re.compile(re.sub(r"\{\w+\}", "[^/]+", path))


def _choices(type: Type) -> list[object]:
    match type:
        case LiteralType(values=values):
            return [*values]
        case Metadata(type=inner):
            return _choices(inner)
        case UnionType(types=types):
            return [choice for each in types for choice in _choices(each)]
    return []
