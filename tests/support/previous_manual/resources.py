"""Gives a manual's Kubernetes resources to a release's CRDs, and its Helm commands to the chart."""

import re
import shlex
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import jsonschema_rs  # It comes with schemathesis.
import yaml  # type: ignore[import-untyped]

from support.previous_manual.blocks import Block, Manual
from support.previous_manual.names import resource_schemas


def refusals(manual: Manual, product: Path) -> dict[str, str]:
    """Each block that is refused, with the reason. Rules in CEL are left out."""
    schemas, found = resource_schemas(product), {}
    for block in manual.blocks:
        for resource in _resources(block):
            # A kind that has gone is reported as a name.
            schema = schemas.get(f"{resource.get('apiVersion')} {resource.get('kind')}", {})
            for error in jsonschema_rs.Draft4Validator(schema).iter_errors(resource):
                path = ".".join(map(str, error.instance_path))
                found[f"resource {block.place} {path}"] = error.message
        for words in _helm_commands(block):
            done = subprocess.run(words, cwd=product, capture_output=True, text=True)
            if done.returncode:
                found[f"helm {block.place}"] = done.stderr.strip()
    return found


def _resources(block: Block) -> Iterator[dict[str, Any]]:
    texts = re.findall(r"(?s)kubectl apply -f - <<EOF\n(.*?)\nEOF", block.code)
    if block.language == "yaml":
        texts.append(block.code)
    for text in texts:
        yield from (each for each in yaml.safe_load_all(text) if isinstance(each, dict))


def _helm_commands(block: Block) -> Iterator[list[str]]:
    """Each command that installs the chart, in a form that only renders it."""
    lines = block.code.replace("\\\n", " ")
    for rest in re.findall(r"(?m)^helm (?:install|upgrade|template) ([^|\n]*)", lines):
        yield [
            "helm",
            "template",
            *(word for word in shlex.split(rest) if word != "--reuse-values"),
        ]
