"""Answers a question with each recording, through the real SDKs and Python's `respond`.

`replay.py` runs this in the environment of the SDKs, and says what it reads and prints. Gemini and
Bedrock stream by the code of the manual and of `examples/`.
"""

import json
import logging
import sys
import warnings
from collections.abc import Iterator
from contextlib import suppress
from typing import Any
from unittest import mock

import anthropic
import boto3
import openai
from botocore.config import Config
from google.genai import Client

from contextstore import Store, ToolCall, Window

Json = dict[str, Any]


class Models:
    """The SDKs' clients, which all call the server of the recordings."""

    def __init__(self, url: str, recipes: str, returns_whole: bool) -> None:
        self._openai = openai.OpenAI(base_url=url, api_key="none", max_retries=0)
        self._anthropic = anthropic.Anthropic(base_url=url, api_key="none", max_retries=0)
        self._returns_whole = returns_whole
        self._manual: Json = {
            "gemini": Client(api_key="none", http_options={"base_url": url}),
            "bedrock": boto3.client(
                "bedrock-runtime",
                "us-east-1",
                endpoint_url=url,
                aws_access_key_id="none",
                aws_secret_access_key="none",
                config=Config(retries={"total_max_attempts": 1}),
            ),
        }
        with mock.patch("boto3.client", return_value=self._manual["bedrock"]):
            exec(recipes, self._manual)

    def ask(self, format: str, window: Window[Any], is_streamed: bool) -> Any:
        request = {"model": "recorded", "stream": is_streamed, **window.request}
        if format == "openai":
            return self._openai.chat.completions.create(**request)
        if format == "openai-responses":
            return self._openai.responses.create(**request)
        if format == "anthropic":
            return self._anthropic.beta.messages.create(max_tokens=1000, **request)
        if is_streamed:
            items: Iterator[Any] = self._manual[f"ask_{format}"](window)
            return list(items)[-1] if self._returns_whole else items
        if format == "gemini":
            return self._manual[format].models.generate_content(model="recorded", **window.request)
        return self._manual[format].converse(modelId="recorded", **window.request)


def replay(store: Store, models: Models, job: Json) -> Json:
    calls: list[Json] = []
    asked = 0

    def ask(window: Window[Any]) -> Any:
        nonlocal asked
        asked += 1
        if asked == 1:
            return models.ask(job["format"], window, job["is_streamed"])
        with suppress(Exception):  # The server keeps the request, and refuses it.
            models.ask(job["format"], window, False)
        return job["last_answer"]

    def run_tool(call: ToolCall) -> str:
        calls.append({"name": call.name, "arguments": call.arguments})
        return "Done."

    chat = store.context(job["id"], model=job["model"], budget=1_000_000)
    question = {"id": "q-1", "role": "user", "content": job["id"]}
    answer = chat.respond(question, ask, format=job["format"], run_tool=run_tool).result()
    ending = answer.ending if asked == 1 else "more"
    if asked == 1:
        question = {"id": "q-2", "role": "user", "content": "Go on."}
        chat.respond(question, ask, format=job["format"]).result()
    error = f"{type(answer.error).__name__}: {answer.error}" if answer.error else ""
    return {"ending": ending, "error": error, "calls": calls}


def main() -> None:
    logging.disable()
    warnings.simplefilter("ignore")
    task = json.load(sys.stdin)
    models = Models(task["models_url"], task["recipes"], task["returns_whole"])
    with Store(task["store_url"]) as store:
        for job in task["jobs"]:
            print(json.dumps(replay(store, models, job)), flush=True)


if __name__ == "__main__":
    main()
