"""Checks values against the request types of OpenAI's and Anthropic's SDKs.

These types are TypedDicts, which the SDKs themselves never check. pydantic does.
"""

import functools
import json
import sys
import typing
from collections.abc import Callable
from importlib import import_module
from types import ModuleType
from typing import Any

types: Any = typing
"""The module, for types that are made here."""

PROBLEMS_MAX = 5
"""Maximum number of problems reported of one value."""


@functools.cache
def checker(package: str, module: str, tag: str | None) -> Callable[[Any], list[str]]:
    """A function that lists the errors of a value of the type that `module` defines.

    `tag` is the field by which the members of a union differ, so that errors name one member. A
    field that the type does not have is an error, also inside.
    """
    from pydantic import TypeAdapter, ValidationError

    defined = strict_modules(package)[f"{package}.{module}"]
    union = getattr(defined, defined.__all__[0])
    members: dict[Any, list[Any]] = {}
    for member in typing.get_args(union) or [union]:
        for value in tag_values(tag, member):
            members.setdefault(value, []).append(member)
    adapters: dict[Any, Any] = {}

    # Windows of one conversation share most of their messages.
    @functools.lru_cache(maxsize=20_000)
    def check_json(text: str) -> list[str]:
        value = json.loads(text)
        found = value.get(tag) if tag and isinstance(value, dict) else None
        if found not in members:
            return [f"{tag} {found!r} is unknown"]
        if found not in adapters:
            adapters[found] = TypeAdapter(types.Union[tuple(members[found])])
        try:
            adapters[found].validate_python(value)
        except ValidationError as error:
            return error_texts(error.errors(include_url=False))
        return []

    return lambda value: check_json(json.dumps(value))


def error_texts(errors: list[Any]) -> list[str]:
    """The errors as text, without those of union members that were not meant."""
    other = {each["loc"][:-1] for each in errors if each["loc"][-1] in ("type", "role")}
    meant = [
        each
        for each in errors
        if each["loc"][-1] != "str" and not any(each["loc"][: len(path)] == path for path in other)
    ]
    # If no member's `type` fits, the deepest error is in the member that came closest.
    shown = meant or [max(errors, key=lambda each: len(each["loc"]))]
    lines = []
    for each in shown[:PROBLEMS_MAX]:
        path = [str(step) for step in each["loc"] if "[" not in str(step)]
        lines.append(f"{'.'.join(path)}: {each['msg']}")
    return lines


def tag_values(tag: str | None, member: Any) -> list[Any]:
    """The values that `tag` may have in a member of a union; None where it may be missing."""
    from typing import get_type_hints

    if tag is None:
        return [None]
    hint = get_type_hints(member).get(tag)
    values = [
        value
        for part in (hint, *typing.get_args(hint))
        if typing.get_origin(part) is typing.Literal
        for value in typing.get_args(part)
    ]
    return values if tag in member.__required_keys__ else [*values, None]


@functools.cache
def strict_modules(package: str) -> dict[str, ModuleType]:
    """The package's modules, their types changed so that pydantic checks all of a value.

    - Unknown fields are forbidden.
    - `Iterable` stands for a list: pydantic would check its items only when they are read.
    - Models of responses, which unions of request types also name, are left out: they allow any
      field, and plain JSON is no such model.
    """
    from pydantic import ConfigDict
    from typing_extensions import is_typeddict

    lazily = types.Iterable
    types.Iterable = types.List
    try:
        import_module(f"{package}.types")
    finally:
        types.Iterable = lazily
    prefix = f"{package}.types"
    modules = {name: found for name, found in sys.modules.items() if name.startswith(prefix)}
    config = ConfigDict(extra="forbid", arbitrary_types_allowed=True)
    for module in modules.values():
        for name, value in list(vars(module).items()):
            if is_typeddict(value):
                value.__pydantic_config__ = config
            elif name == "SequenceNotStr":
                setattr(module, name, list)
            elif typing.get_origin(value) in (typing.Union, list):
                setattr(module, name, without_models(value) or value)
    return modules


def without_models(hint: Any) -> Any:
    """The type without its members that are models; None if nothing is left."""
    from pydantic import BaseModel

    if isinstance(hint, type) and issubclass(hint, BaseModel):
        return None
    origin, members = typing.get_origin(hint), typing.get_args(hint)
    if origin is typing.Annotated:
        return without_models(members[0]) and hint
    if origin not in (typing.Union, list):
        return hint
    kept = [each for each in map(without_models, members) if each is not None]
    if not kept:
        return None
    return types.List[kept[0]] if origin is list else types.Union[tuple(kept)]
