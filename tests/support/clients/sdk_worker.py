"""Runs real SDKs against scripted bytes. It needs the environment that has them.

Each line of its input is a list with one job, and it prints a list with the outcome. A job's `do`
names one of the functions in `JOBS`.
"""

import asyncio
import json
import sys
import typing
from collections.abc import AsyncIterator, Iterable, Iterator
from typing import Any

import anthropic
import httpx2
import openai

from contextstore import AsyncStore, Store
from contextstore.core import stream_bytes
from contextstore.core.chunks import Chunks
from contextstore.core.raw_streams import is_untouched

Json = dict[str, Any]
TOOLS = [{"name": "pay", "parameters": {"type": "object"}}]
FORMATS = {"chat": "openai", "responses": "openai-responses"}


def client_for(api: str, is_async: bool, **options: Any) -> Any:
    sdk, name = (anthropic, "Anthropic") if api == "anthropic" else (openai, "OpenAI")
    return getattr(sdk, "Async" * is_async + name)(api_key="any", max_retries=0, **options)


def call(client: Any, api: str, way: str, request: Json) -> Any:
    if api == "anthropic":
        resource, request = client.beta.messages, {"max_tokens": 100, **request}
    else:
        resource = client.chat.completions if api == "chat" else client.responses
    if way == "helper":
        return resource.stream(model="any", **request)
    return resource.create(model="any", stream=True, **request)


async def respond(job: Json) -> Json:
    """Answer the question `q`, and return the ending and the arguments of the calls that ran."""
    api, way, ran = job["api"], job["way"], list[Any]()
    question = {"id": "q", "role": "user", "content": "Pay."}
    options: Any = {
        "format": FORMATS.get(api, api),
        "run_tool": lambda it: ran.append(it.arguments),
    }
    if way == "async":
        async with client_for(api, True, base_url=job["url"]) as client, AsyncStore() as awaited:
            chat = awaited.context(job["chat"], tools=TOOLS)
            reply = await chat.respond(
                question, lambda window: call(client, api, way, window.request), **options
            )
            return {"ending": (await reply.result()).ending, "ran": ran}
    with Store() as store:
        answer = store.context(job["chat"], tools=TOOLS).respond(question, _ask(job), **options)
        return {"ending": answer.result().ending, "ran": ran}


def _ask(job: Json) -> Any:
    api, way = job["api"], job["way"]
    if api == "gemini":
        from google import genai

        names = {"gemini": genai.Client(api_key="any", http_options={"base_url": job["url"]})}
        exec(job["recipe"], names)
        return names["ask_gemini"]
    client = client_for(api, False, base_url=job["url"])

    def whole(window: Any) -> Any:
        with call(client, api, "helper", window.request) as stream:
            return stream.get_final_message()

    return whole if way == "whole" else lambda window: call(client, api, way, window.request)


class Body(httpx2.SyncByteStream, httpx2.AsyncByteStream):
    def __init__(self, pieces: list[str], is_cut: bool) -> None:
        self._pieces, self._is_cut = [*map(bytes.fromhex, pieces)], is_cut

    def __iter__(self) -> Iterator[bytes]:
        yield from self._pieces
        if self._is_cut:
            raise httpx2.RemoteProtocolError("The connection was cut.")

    async def __aiter__(self) -> AsyncIterator[bytes]:
        for piece in self:
            yield piece


async def read(job: Json) -> Json:
    """Return what the SDK's reader and ours make of the same bytes."""
    api, outcomes = job["api"], {}
    headers = {"Content-Type": "text/event-stream"}
    transport = httpx2.MockTransport(
        lambda _: httpx2.Response(200, headers=headers, stream=Body(job["pieces"], job["is_cut"]))
    )
    request: Json = {"input": []} if api == "responses" else {"messages": []}
    plain = client_for(api, False, http_client=httpx2.Client(transport=transport))
    awaited = client_for(api, True, http_client=httpx2.AsyncClient(transport=transport))
    for reader in "sdk", "ours", "ours async":
        try:
            if reader == "ours async":
                stream = await call(awaited, api, "raw", request)
                items = [item async for item in stream_bytes.read_async(stream)]
            else:
                stream = call(plain, api, "raw", request)
                if not is_untouched(stream):
                    sys.exit("`respond` would not read the bytes of this stream.")
                items = [*(stream if reader == "sdk" else stream_bytes.read(stream))]
            outcomes[reader] = _assembled(items)
        except Exception:
            outcomes[reader] = "fails"
    return outcomes


def _assembled(items: Iterable[Any]) -> Any:
    chunks = Chunks()
    text = "".join(map(chunks.add, items))
    # An SDK's objects have null for each field that the provider did not send.
    return json.loads(
        json.dumps([text, chunks.reasoning, chunks.response()]),
        object_hook=lambda it: {name: value for name, value in it.items() if value is not None},
    )


async def finish_reasons(_: Json) -> dict[str, list[str]]:
    """Return the words that each SDK's types allow."""
    import botocore.session
    from google.genai import types
    from openai.types.chat import chat_completion, chat_completion_chunk
    from openai.types.responses import ResponseStatus, response
    from pydantic_ai import messages
    from pydantic_ai.ui.vercel_ai import response_types

    bedrock: Any = botocore.session.get_session().get_service_model("bedrock-runtime")
    literals = {
        "completion": chat_completion.Choice.model_fields["finish_reason"].annotation,
        "chunk": chat_completion_chunk.Choice.model_fields["finish_reason"].annotation,
        "status": ResponseStatus,
        "incomplete": response.IncompleteDetails.model_fields["reason"].annotation,
        "anthropic": anthropic.types.StopReason,
        "anthropic's beta": anthropic.types.beta.BetaStopReason,
        "pydantic_ai": messages.FinishReason,
        "pydantic_ai's UI": response_types.FinishReason,
    }
    return {name: _words(literal) for name, literal in literals.items()} | {
        "gemini": [word.value for word in (*types.FinishReason, *types.BlockedReason)],
        "bedrock": bedrock.shape_for("StopReason").enum,
    }


def _words(annotation: Any) -> list[str]:
    if isinstance(annotation, str):
        return [annotation]
    return [word for argument in typing.get_args(annotation) for word in _words(argument)]


JOBS = {function.__name__: function for function in (respond, read, finish_reasons)}

if __name__ == "__main__":
    stream_bytes.READ_EVERY_S = 0.001
    for line in sys.stdin:
        outcomes = [asyncio.run(JOBS[job["do"]](job)) for job in json.loads(line)]
        print(json.dumps(outcomes), flush=True)
