"""Prints the routes, commands and settings of the server, each as a JSON Schema.

It runs in the folder of a release's source, with that release's packages on `PYTHONPATH`.
"""

import json
import re
import tomllib
from pathlib import Path
from pkgutil import resolve_name
from typing import Any

import click

import context_node
from context_node.base.config.settings import SPECS

Schema = dict[str, Any]


def main() -> None:
    # No name depends on the Rust extension, which takes a minute to build. So a release that is
    # not built borrows this clone's.
    context_node.__path__.append(str(Path(__file__).parents[3] / "node/context_node"))
    print(json.dumps({"http": _routes(), "command": _commands(), "setting": _settings()}))


def _routes() -> Schema:
    from context_node.http import app, openapi  # They need the extension.

    document = json.loads(openapi.document(app.all_routes(), ""))
    routes = {
        f"{method.upper()} {re.sub('{[^}]*}', '{}', path)}": _route(operation)
        for path, operations in document["paths"].items()
        for method, operation in operations.items()
    }
    return {"properties": routes, "components": document["components"]}


def _route(operation: Schema) -> Schema:
    given = [each for each in operation.get("parameters", []) if each["in"] != "path"]
    successes = [body for status, body in operation["responses"].items() if status < "300"]
    return {
        "properties": {
            **{each["name"]: each["schema"] for each in given},
            "(body)": _content([operation.get("requestBody", {})]),
            "(result)": _content(successes),
        },
        "required": [each["name"] for each in given if each.get("required")],
    }


def _content(bodies: list[Schema]) -> Schema:
    kinds = [kind for body in bodies for kind in body.get("content", {}).values()]
    return {"anyOf": [kind.get("schema", {}) for kind in kinds]}


def _commands() -> Schema:
    project = tomllib.loads(Path("pyproject.toml").read_text("utf-8"))["project"]
    return _command(resolve_name(project["scripts"]["contextstore"]))


def _command(command: click.Command) -> Schema:
    members: Schema = {}
    required = []
    arguments = [each for each in command.params if isinstance(each, click.Argument)]
    for parameter in command.params:
        if parameter in arguments:
            names = [f"(argument {arguments.index(parameter) + 1})"]
        else:
            names = [*parameter.opts, *parameter.secondary_opts]
        choices = [str(each) for each in getattr(parameter.type, "choices", ())]
        members |= {name: {"enum": choices} for name in names}
        if isinstance(parameter.envvar, str):
            members[parameter.envvar] = {}
        if parameter.required:
            required.append(names[0])
    if isinstance(command, click.Group):
        context = click.Context(command)
        for name in command.list_commands(context):
            inner = command.get_command(context, name)
            assert inner is not None
            members[name] = _command(inner)
    return {"properties": members, "required": required}


def _settings() -> Schema:
    names = {name: {"enum": spec.choices} for spec in SPECS for name in (spec.name, spec.env)}
    return {"properties": names}


if __name__ == "__main__":
    main()
