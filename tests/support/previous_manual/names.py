"""Describes the public names of a release, from its source.

Each kind of name is a JSON Schema, of which only `properties`, `enum` and `required` count: a
module has classes, a class has methods, and a method has keywords, just as a route has fields. A
name in parentheses, such as `(result)`, is a step that a manual does not spell.
"""

import json
import re
import subprocess
import sys
from collections.abc import Iterable
from pathlib import Path

import yaml  # type: ignore[import-untyped]

from support.clients.typescript_client import CLIENT, SCRIPTS, install
from support.nodes.processes import clean_environment
from support.previous_manual.blocks import Manual
from support.previous_manual.python_names import FOLDERS, PythonNames, Schema

HERE = Path(__file__).parent
PACKAGES = "clients/python", "gateway", "library", "node", "operator"

KINDS = {
    "python": r"^\S+ (python|py)\n",
    "typescript": r"^\S+ tsx?\n",
    "http": r"^\S+ (json|js)\n|\bcurl |/v1/",
    "command": r"(?<![-\w])contextstore [a-z]|args: \[",
    "setting": r"CONTEXTSTORE_",
    "resource": r"^\S+ yaml\n|kubectl .*(ctx|context[a-z]+/)",
    "helm": r"\bhelm ",
    "make": r"\bmake ",
    "plugin": r"kubectl contextstore",
    "word": r'contextstore[._][a-z]|"event":|context-windows ',
}
"""For each kind of name, the blocks that can show it, as a pattern for `Block.matches`."""

COMPOUND = re.compile(r"[A-Za-z]\w*(?:[_-]\w+)+")


def describe(source: Path, manual: Manual) -> dict[str, Schema]:
    """The names by their kind. The TypeScript client of this clone must have its packages."""
    chart = source / "helm/contextstore/values.schema.json"
    return {
        "python": PythonNames(source).describe(_modules_in(manual)),
        "typescript": _typescript_names(source),
        **_server_names(source),
        "resource": {"properties": resource_schemas(source)},
        "helm": json.loads(chart.read_bytes()),
        "make": _listed(_found(r"(?m)^([a-z0-9-]+):", source / "Makefile")),
        "plugin": _listed(
            _found(r"(?m)^  (\w+) CLUSTER", source / "operator/kubectl-contextstore")
        ),
        "word": _listed(_compound_words(source)),
    }


def resource_schemas(source: Path) -> dict[str, Schema]:
    """By `apiVersion` and `kind`, with a space between them."""
    schemas = {}
    for file in sorted(source.glob("crds/*.yaml")):
        spec = yaml.load(file.read_bytes(), yaml.CSafeLoader)["spec"]
        for version in spec["versions"]:
            name = f"{spec['group']}/{version['name']} {spec['names']['kind']}"
            schemas[name] = version["schema"]["openAPIV3Schema"]
    return schemas


def _modules_in(manual: Manual) -> list[str]:
    code = "\n".join([*manual.inline_code.values(), *(block.code for block in manual.blocks)])
    return sorted(set(re.findall(rf"\b(?:{'|'.join(FOLDERS)})(?:\.[a-z_]+)*", code)))


def _typescript_names(source: Path) -> Schema:
    missing = install(SCRIPTS)
    assert not missing, missing
    command = "node", HERE / "typescript_names.mjs", source / "clients/typescript", CLIENT
    return dict(json.loads(subprocess.check_output(command)))


def _server_names(source: Path) -> dict[str, Schema]:
    environment = clean_environment(PYTHONPATH=":".join(str(source / each) for each in PACKAGES))
    command = sys.executable, "-P", HERE / "server_names.py"
    return dict(json.loads(subprocess.check_output(command, cwd=source, env=environment)))


def metric_words(text: str) -> set[str]:
    """The spellings of each metric that `text` names in full. The source may build a name from a
    prefix, and Prometheus adds `_total`."""
    words: set[str] = set()
    for metric in re.findall(r"contextstore_\w+", text):
        parts = metric.removesuffix("_total").split("_")
        words.update("_".join(parts[start:]) for start in range(min(3, len(parts) - 1)))
    return words


def _compound_words(source: Path) -> set[str]:
    """Metrics, log events, error codes, headers, labels and columns are in no schema. Such a name
    has certainly gone once the source no longer has the word."""
    files = [file for each in PACKAGES for file in (source / each).glob("context*/**/*.py")]
    text = " ".join(set(" ".join(map(_text, files)).split()))
    return set(COMPOUND.findall(text)) | metric_words(text)


def _found(pattern: str, file: Path) -> list[str]:
    return re.findall(pattern, _text(file))


def _text(file: Path) -> str:
    return file.read_text("utf-8")


def _listed(names: Iterable[str]) -> Schema:
    return {"properties": {name: {} for name in sorted(names)}}
