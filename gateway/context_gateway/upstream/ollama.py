"""Reads context lengths from Ollama, whose `/v1/models` has none.

`/api/ps` gives the context length of each running process, but another client may have started that
process with its own `num_ctx`. So the gateway first asks Ollama to load the model with its default
options, which the request that follows would do anyway. Nothing in a caller's request but the
model's name affects the result.
"""

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable
from typing import NamedTuple

import msgspec

from context_gateway.protocol.errors import ApiError, Json

logger = logging.getLogger(__name__)

FRESH_S = 60.0
"""For how many seconds a context length is used before it is read again."""

Call = Callable[[str, Json | None], Awaitable[bytes]]
"""Sends a JSON body to a path of the server, or a GET for None, and returns the response's body.
Raises `ApiError`."""


class _Process(msgspec.Struct):
    name: str
    context_length: int = 0


class _Processes(msgspec.Struct):
    models: list[_Process]


class _Description(msgspec.Struct):
    modelfile: str = ""


class _Answer(msgspec.Struct):
    prompt_eval_count: int = 0


class _Reading(NamedTuple):
    limit: int | None
    at_s: float


class OllamaLimits:
    """A cache of the context lengths of one Ollama server's models."""

    def __init__(self) -> None:
        self._readings: dict[str, _Reading] = {}

    async def read(self, name: str, call: Call) -> int | None:
        """Return the context length of a listed model, or None if Ollama has never given it. This
        may wait until Ollama has loaded the model."""
        last = self._readings.get(name, _Reading(None, -FRESH_S))
        if time.monotonic() < last.at_s + FRESH_S:
            return last.limit
        try:
            await call("/api/generate", {"model": name, "stream": False})  # This only loads it.
            limit = await _running_limit(name, call) or last.limit
        except ApiError, msgspec.DecodeError:  # The caller's own request will report the problem.
            return last.limit
        if limit is None and name not in self._readings:
            logger.warning(
                "Ollama names no limit for %r. Set --context-tokens.",
                name,
                extra={"event": "model_limit_unknown"},
            )
        self._readings[name] = _Reading(limit, time.monotonic())
        return limit


async def is_ollama(call: Call, timeout_s: float) -> bool | None:
    """Whether the server is Ollama. None if it has failed to answer."""
    try:
        await asyncio.wait_for(_processes(call), timeout_s)
    except TimeoutError:
        return None
    except ApiError as error:
        return None if error.status >= 500 else False
    except msgspec.DecodeError:
        return False
    return True


async def count_tokens(request: Json, call: Call) -> int:
    """Return the number of tokens in a request. Ollama has no route for that, so the model reads
    the prompt, which then stays in its cache. Raises `ApiError` if the prompt is too long."""
    body = request | {"stream": False, "truncate": False, "options": {"num_predict": 1}}
    return msgspec.json.decode(await call("/api/chat", body), type=_Answer).prompt_eval_count


def listed_name(models: list[Json], name: str) -> str | None:
    """Return the id in `/v1/models` that Ollama takes `name` to mean, or None."""
    short = name.lower().rpartition("library/")[2]  # The list omits the default namespace.
    ids = (str(model.get("id")) for model in models)
    return next((each for each in ids if each.lower() in (short, f"{short}:latest")), None)


async def _running_limit(name: str, call: Call) -> int | None:
    running = await _processes(call)
    if name in running:
        return running[name]
    # Models with the same weights and options share a process, which has the name of the first.
    weights = await _weights(name, call)
    for other, limit in running.items():
        if weights and weights == await _weights(other, call):
            return limit
    return None


async def _processes(call: Call) -> dict[str, int]:
    """Return the context length of each running process, by the model that started it."""
    running = msgspec.json.decode(await call("/api/ps", None), type=_Processes).models
    return {each.name: each.context_length for each in running}


async def _weights(name: str, call: Call) -> str | None:
    """Return the line of the model's Modelfile that names the file of its weights."""
    shown = msgspec.json.decode(await call("/api/show", {"model": name}), type=_Description)
    return next((line for line in shown.modelfile.split("\n") if line.startswith("FROM ")), None)
