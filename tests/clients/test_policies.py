"""The types of a policy in both clients are those of the server's strategies."""

import json
import subprocess
from pathlib import Path
from types import NoneType, UnionType
from typing import (
    Any,
    Literal,
    NamedTuple,
    Union,
    get_args,
    get_origin,
    get_type_hints,
    is_typeddict,
)

import msgspec
import pytest

from context_windows.compaction import strategies
from context_windows.compaction.compactors import COMPACTORS
from context_windows.errors import InvalidPolicyError
from contextstore.policies import SIMPLE_STRATEGIES, Policy, PolicyRef
from support.clients.typescript_client import CLIENT, build_client
from support.machine.missing import skip_outside_ci

CONFIGS: dict[str, type[msgspec.Struct]] = {
    "last_n": strategies.LastNConfig,
    "auto": strategies.AutoConfig,
    "skip_parts": strategies.SkipPartsConfig,
    "semantic": strategies.SemanticConfig,
    "manual": strategies.ManualConfig,
    **COMPACTORS,
}


class Field(NamedTuple):
    type: Any
    is_required: bool


def server_fields(struct: type[msgspec.Struct]) -> dict[str, Field]:
    fields = msgspec.structs.fields(struct)
    return {each.encode_name: Field(without_unset(each.type), each.required) for each in fields}


def without_unset(hint: Any) -> Any:
    """`UNSET` is no value in JSON. It only tells the server that the field was left out."""
    return get_args(hint)[0] if get_args(hint)[1:] == (msgspec.UnsetType,) else hint


def client_fields(typed_dict: Any) -> dict[str, Field]:
    hints = get_type_hints(typed_dict)
    return {name: Field(hint, name in typed_dict.__required_keys__) for name, hint in hints.items()}


def is_struct(hint: Any) -> bool:
    return isinstance(hint, type) and issubclass(hint, msgspec.Struct)


def shape(hint: Any) -> Any:
    """A type in a form that is equal for a struct and a typed dict with the same fields."""
    if get_origin(hint) in (Union, UnionType):
        return [shape(each) for each in get_args(hint)]
    if is_struct(hint) or is_typeddict(hint):
        fields = server_fields(hint) if is_struct(hint) else client_fields(hint)
        return {name: (shape(each.type), each.is_required) for name, each in fields.items()}
    return hint


def by_strategy(union: Any) -> dict[str, Any]:
    policies = [each for each in get_args(union) if each is not PolicyRef]
    return {name: each for each in policies for name in get_args(get_type_hints(each)["strategy"])}


def find_error(strategy: str, config: dict[str, Any]) -> str:
    try:
        strategies.parse_strategy(strategy, config)
    except InvalidPolicyError as error:
        return str(error)
    return ""


def needs_config(strategy: str) -> bool:
    return bool(find_error(strategy, {}))


def test_python_has_the_strategies_of_the_server() -> None:
    only_stored = {"agent"}
    assert set(by_strategy(Policy)) == set(CONFIGS) == {*strategies.STRATEGY_NAMES} - only_stored


def test_a_name_alone_means_each_strategy_that_needs_no_config() -> None:
    assert set(SIMPLE_STRATEGIES) == {each for each in CONFIGS if not needs_config(each)}
    assert json.dumps(SIMPLE_STRATEGIES) in (CLIENT / "src/settings.ts").read_text()


@pytest.mark.parametrize("strategy", CONFIGS)
def test_python_has_the_config_of_the_server(strategy: str) -> None:
    config = client_fields(by_strategy(Policy)[strategy])["config"]
    assert shape(config.type) == shape(CONFIGS[strategy])
    assert config.is_required == needs_config(strategy)


@pytest.mark.slow
def test_typescript_has_the_strategies_and_configs_of_the_server(tmp_path: Path) -> None:
    if missing := build_client():
        skip_outside_ci(missing)
    pairs = {
        'Extract<Policy, { strategy: string }>["strategy"]': " | ".join(
            f'"{each}"' for each in strategies.STRATEGY_NAMES if each != "agent"
        ),
    }
    for name in CONFIGS:
        policy = f'Extract<Policy, {{ strategy: "{name}" }}>'
        config = to_typescript(CONFIGS[name])
        pairs[f'{policy}["config"]'] = config if needs_config(name) else f"{config} | undefined"
        pairs[f'keyof NonNullable<{policy}["config"]>'] = f"keyof {config}"
    lines = [
        f'import type {{ Policy }} from "{CLIENT}/src/policies.js";',
        "type Same<A, B> = [A, B] extends [B, A] ? true : false;",
        *(f"true satisfies Same<{client}, {server}>;" for client, server in pairs.items()),
    ]
    (tmp_path / "same.ts").write_text("\n".join(lines))
    options = ["--noEmit", "--strict", "--pretty", "--lib", "es5", "--skipLibCheck"]
    command = [str(CLIENT / "node_modules/.bin/tsc"), *options, "same.ts"]
    result = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stdout + result.stderr


def to_typescript(hint: Any) -> str:
    origin, arguments = get_origin(hint), get_args(hint)
    if is_struct(hint):
        members = [
            f"{key}{'' if field.is_required else '?'}: {to_typescript(field.type)}"
            for key, field in server_fields(hint).items()
        ]
        return f"{{ {'; '.join(members)} }}"
    if origin in (Union, UnionType):
        return " | ".join(map(to_typescript, arguments))
    if origin is Literal:
        return " | ".join(f'"{each}"' for each in arguments)
    if origin is list:
        return f"readonly {to_typescript(arguments[0])}[]"
    if origin is dict:
        return f"Record<string, {to_typescript(arguments[1])}>"
    names = {int: "number", float: "number", str: "string", bool: "boolean", NoneType: "null"}
    return "unknown" if hint is Any else names[hint]
