"""Generates docs/reference/resources.md, a table of all fields of the custom resources, from the
CRDs. Run `make generate`."""

import sys
from pathlib import Path
from typing import Any

import yaml  # type: ignore[import-untyped]

ROOT = Path(__file__).resolve().parent.parent
HEADER = """# Resources

<!-- Made from crds/ by `make generate`; do not edit. -->

Every field of the custom resources `contextstore.dev/v1alpha1`. The API server
rejects invalid values with a message.

"""


def rows(at: str, schema: dict[str, Any], listed: dict[str, str]) -> list[str]:
    """The table rows of all fields below `schema`. `listed` has the path of each set of fields that
    the table already has, so that a schema which several fields share is listed once."""
    found = []
    for name, field in (schema.get("properties") or {}).items():
        path = f"{at}.{name}" if at else name
        kind, inner, inner_path = field.get("type", "any"), field, path
        if kind == "array":
            inner, inner_path = field["items"], f"{path}[]"
            kind = f"list of {inner.get('type', 'any')}"
        members = inner.get("properties") or {}
        below = []
        if members and all(map(is_plain, members.values())):
            kind += " with " + ", ".join(f"`{member}`" for member in members)
        elif members and (first := listed.setdefault(repr(members), inner_path)) != inner_path:
            kind += f" like `{first}`"
        else:
            below = rows(inner_path, inner, listed)
        found += [f"| `{path}` | {kind}{values(field)} | {field.get('description', '')} |", *below]
    return found


def is_plain(field: dict[str, Any]) -> bool:
    """Whether a field's name says all about it, such as the `name` of a reference."""
    return not field.keys() & {"description", "default", "properties", "items"}


def values(field: dict[str, Any]) -> str:
    """The allowed values and the default, as they follow the type."""
    text = ""
    if "enum" in field:
        text = ": " + ", ".join(f"`{one}`" for one in field["enum"])
    elif "maximum" in field:
        text = f", {field['minimum']} to {field['maximum']}"
    elif "minimum" in field:
        text = f", at least {field['minimum']}"
    if (default := field.get("default")) not in (None, {}):
        text += f"; default `{str(default).lower() if isinstance(default, bool) else default}`"
    return text


def document() -> str:
    """The whole page."""
    parts = [HEADER]
    for path in sorted((ROOT / "crds").glob("*.yaml")):
        crd = yaml.safe_load(path.read_text())["spec"]
        schema = crd["versions"][0]["schema"]["openAPIV3Schema"]
        short = ", ".join(crd["names"]["shortNames"])
        parts.append(
            f"## {crd['names']['kind']}\n\n{schema['description']} Short name `{short}`.\n\n"
        )
        for part in ("spec", "status"):
            header = "| field | type | meaning |\n| --- | --- | --- |\n"
            parts.append(
                f"### {crd['names']['kind']} {part}\n\n{header}"
                + "\n".join(rows("", schema["properties"][part], {}))
                + "\n\n"
            )
        rules = [
            rule["message"]
            for rule in schema["properties"]["spec"].get("x-kubernetes-validations", [])
        ]
        if rules:
            parts.append("Also: " + "; ".join(rules) + ".\n\n")
    return "".join(parts).rstrip() + "\n"


if __name__ == "__main__":
    target = Path(sys.argv[1]) if len(sys.argv) > 1 else ROOT / "docs/reference/resources.md"
    target.write_text(document(), encoding="utf-8")
