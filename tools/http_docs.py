"""Generates the page docs/reference/http.md from the node's OpenAPI document.

`make generate` runs this script.
"""

import json
import sys
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any

from context_node.http import app, openapi
from resource_docs import values

Json = dict[str, Any]

INTRODUCTION = """# HTTP API reference

<!-- Generated from the node's OpenAPI document by `make generate`; do not edit. -->

This page lists every route, parameter, field and error code. The
[guide to the HTTP API](../api/index.md) explains the rules, with examples. A running node serves
the routes and schemas at `/docs`, with sample requests, and all of this at `/openapi.json`.

The API's names call a chat a *context*. A *question* is a user message, and a *page* is either a
web page or one part of a paginated list. In a response, a field that is marked as required is
always present."""
ERRORS = """The body of every error is a [Problem](#problem), with one of these codes in `error`.
See also [safe retries](../api/index.md#safe-retries), and the
[size limits](settings.md#limits-of-requests)."""
OMISSIONS = """A window in the format of an SDK lists
[what was changed](../using/formats.md#what-was-changed) in `omitted`. Each entry is an
[Omission](#omission), with one of these codes."""

COMMON_ROUTES_MIN = 5
"""A parameter that so many routes share is explained once."""
BOUND_MAX = 2**31
"""Larger bounds only keep a number within its type, so the page leaves them out."""


def documentation() -> str:
    """The page: the routes by their tags, the codes, and the schemas by name."""
    document = json.loads(openapi.document(app.all_routes(), ""))
    schemas = document["components"]["schemas"]
    routes = {
        f"{method.upper()} {path}": operation
        for path, operations in document["paths"].items()
        for method, operation in operations.items()
    }
    common = common_parameters(routes.values())

    sections = {"Common parameters": [parameter_table(common)]}
    for tag in document["tags"]:
        blocks = sections[tag["name"]] = [tag["description"]]
        for title, operation in routes.items():
            if tag["name"] in operation["tags"]:
                blocks += route_blocks(title, operation, common)
    sections["Errors"] = [ERRORS, error_table(schemas["Problem"])]
    sections["Codes of omissions"] = [OMISSIONS, omission_table(schemas["Omission"])]
    sections["Schemas"] = [
        block for name in sorted(schemas) for block in schema_blocks(name, schemas[name])
    ]

    page = [INTRODUCTION, "\n".join(f"- {link(title)}" for title in sections)]
    for title, blocks in sections.items():
        page += [f"## {title}", *blocks]
    return "\n\n".join(filter(None, page)) + "\n"


def common_parameters(operations: Iterable[Json]) -> list[Json]:
    """The parameters that many routes share. A name is listed once, with its usual meaning."""
    counts = Counter(
        json.dumps(parameter) for operation in operations for parameter in parameters(operation)
    )
    common: dict[str, Json] = {}
    for text, count in counts.most_common():
        parameter = json.loads(text)
        if count >= COMMON_ROUTES_MIN:
            common.setdefault(parameter["name"], parameter)
    return [common[name] for name in sorted(common, key=str.lower)]


def parameters(operation: Json) -> list[Json]:
    """A route's parameters without their examples, which differ from route to route."""
    return [
        {name: value for name, value in parameter.items() if name != "examples"}
        for parameter in operation.get("parameters", [])
    ]


def route_blocks(title: str, operation: Json, common: list[Json]) -> Iterator[str]:
    yield f"### `{title}`"
    yield f"{operation['summary']}."
    yield operation.get("description", "")
    yield "\n".join(f"- **{label}:** {text}" for label, text in route_facts(operation, common))
    yield parameter_table([each for each in parameters(operation) if each not in common])


def route_facts(operation: Json, common: list[Json]) -> Iterator[tuple[str, str]]:
    if "x-tenant-scope" in operation:
        yield "Scope", f"`{operation['x-scope']}`, or `{operation['x-tenant-scope']}` for a tenant"
    elif "x-scope" in operation:
        yield "Scope", f"`{operation['x-scope']}`"
    if shared := [f"`{each['name']}`" for each in parameters(operation) if each in common]:
        yield link("Common parameters"), ", ".join(shared)
    if "requestBody" in operation:
        yield "Body", content_text(operation["requestBody"])
    errors = []
    for status, response in operation["responses"].items():
        if int(status) >= 400:
            errors.append(status)
        else:
            yield f"Response {status}", content_text(response) or response["description"]
    if errors:
        yield link("Errors"), ", ".join(errors)


def content_text(body: Json) -> str:
    """The schema of a JSON body, and the names of its other content types."""
    return " or ".join(
        type_text(content["schema"]) if media_type == "application/json" else f"`{media_type}`"
        for media_type, content in body.get("content", {}).items()
    )


def parameter_table(listed: list[Json]) -> str:
    rows = [
        (f"`{each['name']}`", each["in"], type_text(each["schema"]), each["description"])
        for each in listed
    ]
    return table(("parameter", "in", "type", "meaning"), rows)


def error_table(problem: Json) -> str:
    codes = problem["properties"]["error"]["x-codes"]
    rows = [(str(each["status"]), f"`{code}`", each["description"]) for code, each in codes.items()]
    return table(("status", "code", "meaning, and what to do"), sorted(rows))


def omission_table(omission: Json) -> str:
    codes = omission["properties"]["code"]["x-codes"]
    rows = [(f"`{code}`", each["description"]) for code, each in codes.items()]
    return table(("code", "meaning"), rows)


def schema_blocks(name: str, schema: Json) -> Iterator[str]:
    yield f"### {name}"
    yield schema.get("description", "")
    if schema.get("type") == "array":
        yield f"Type: {type_text(schema)}."
    rows = []
    for field_name, field in schema.get("properties", {}).items():
        required = "; required" if field_name in schema.get("required", ()) else ""
        rows.append((f"`{field_name}`", type_text(field) + required, field_meaning(field)))
    yield table(("field", "type", "meaning"), rows)


def field_meaning(field: Json) -> str:
    """A field's description, or else that of its type if the field is nullable."""
    candidates = field, *options(field)[:1]
    return next((each["description"] for each in candidates if "description" in each), "")


def type_text(schema: Json) -> str:
    """A type in words, such as "list of [Message](#message)" or "integer, 1 to 1000"."""
    if alternatives := options(schema):
        texts = dict.fromkeys(map(type_text, alternatives))
        names = [f"({text})" if "," in text else text for text in texts]
        return " or ".join(names) + limits_text(schema)
    if "$ref" in schema:
        return link(schema["$ref"].rpartition("/")[2])
    kinds = schema.get("type", "any")
    names = [kind_text(kind, schema) for kind in ([kinds] if isinstance(kinds, str) else kinds)]
    return " or ".join(names) + limits_text(schema)


def options(schema: Json) -> list[Json]:
    """The alternatives of a union, including those that are hidden from client generators."""
    return [*schema.get("anyOf", ()), *schema.get("x-anyOf", ())]


def kind_text(kind: str, schema: Json) -> str:
    if kind == "array":
        items = schema.get("x-items") or schema.get("items", {})
        return f"list of {inner_text(items)}"
    if kind == "object" and isinstance(schema.get("additionalProperties"), dict):
        return f"map of {inner_text(schema['additionalProperties'])}"
    return kind


def inner_text(schema: Json) -> str:
    text = type_text(schema)
    return f"({text})" if " or " in text or "," in text else text


def limits_text(schema: Json) -> str:
    """The allowed values, the length and the default, as they follow the type."""
    shown = dict(schema)
    if "x-codes" in shown:
        shown.pop("enum", None)  # The codes have a table of their own.
    for bound in ("minimum", "maximum"):
        if abs(shown.get(bound, 0)) >= BOUND_MAX:
            del shown[bound]
    if shown.get("default") in ("", []):
        del shown["default"]
    length = ""
    if "exclusiveMinimum" in shown:
        length = f", above {shown['exclusiveMinimum']} and up to {shown.pop('maximum')}"
    elif "maxLength" in shown:
        length = f", up to {shown['maxLength']} characters"
    elif "maxItems" in shown:
        length = f", up to {shown['maxItems']} items"
    return length + values(shown)


def table(header: Sequence[str], rows: Sequence[Sequence[str]]) -> str:
    """A Markdown table, or nothing if there are no rows."""
    if not rows:
        return ""
    lines = [header, ["---"] * len(header), *rows]
    return "\n".join(
        "| " + " | ".join(cell.replace("|", "\\|") for cell in line) + " |" for line in lines
    )


def link(heading: str) -> str:
    return f"[{heading}](#{heading.lower().replace(' ', '-')})"


if __name__ == "__main__":
    if len(sys.argv) > 1:
        Path(sys.argv[1]).write_text(documentation(), encoding="utf-8")
    else:
        sys.stdout.write(documentation())
