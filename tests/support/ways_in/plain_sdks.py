"""Stands in for the packages `openai` and `anthropic`, which `make test` does not install.

A call posts its arguments, and returns the JSON of the response. There are no streams.
"""

import json
import os
import sys
import urllib.request
from functools import partial
from types import ModuleType, SimpleNamespace
from typing import Any


class _Object(dict[str, Any]):
    """A JSON object whose fields are also attributes."""

    def __getattr__(self, name: str) -> Any:
        try:
            return self[name]
        except KeyError:
            raise AttributeError(name) from None


def install() -> None:
    """Make `from openai import OpenAI` and `from anthropic import Anthropic` work."""
    openai = SimpleNamespace(
        chat=SimpleNamespace(completions=_endpoint("OPENAI_BASE_URL", "/chat/completions")),
        responses=_endpoint("OPENAI_BASE_URL", "/responses"),
    )
    anthropic = SimpleNamespace(messages=_endpoint("ANTHROPIC_BASE_URL", "/v1/messages"))
    sys.modules["openai"], sys.modules["anthropic"] = ModuleType("openai"), ModuleType("anthropic")
    vars(sys.modules["openai"])["OpenAI"] = lambda: openai
    vars(sys.modules["anthropic"])["Anthropic"] = lambda: anthropic


def _endpoint(variable: str, path: str) -> SimpleNamespace:
    return SimpleNamespace(create=partial(_post, variable, path))


def _post(variable: str, path: str, **body: object) -> Any:
    headers = {"Content-Type": "application/json"}
    request = urllib.request.Request(
        os.environ[variable] + path, json.dumps(body).encode(), headers
    )
    with urllib.request.urlopen(request, timeout=60) as response:
        return json.load(response, object_hook=_Object)
