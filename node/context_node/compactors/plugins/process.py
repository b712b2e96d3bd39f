"""Replacements by a plugin, which is called in a process of its own, with a time limit."""

import asyncio
import sys
from collections.abc import Mapping, Sequence
from typing import Any

import msgspec

from context_node.compactors.calls import (
    RESPONSE_BYTES_MAX,
    RunError,
    child_environment,
    decode_object,
)
from context_node.compactors.replacements import read_replacement
from context_node.compactors.scheduler import CompactorRun
from context_node.contexts.api.requests import NewMessage
from context_node.contexts.compaction.compactors import Plugin
from context_node.messages.parts import encode_json

CHILD = "context_node.compactors.plugins.child"
_decode = msgspec.json.Decoder(list[dict[str, Any]]).decode


async def call_plugin(
    name: str,
    messages: Sequence[Any],
    budget: int,
    config: Mapping[str, Any],
    timeout_s: float,
    *,
    environment: Mapping[str, str] | None = None,
    shows_errors: bool = False,
) -> dict[str, Any]:
    """The plugin's `result`, and whether it changed the messages that it got (`is_mutated`).

    Raises `RunError`. `environment` has more variables for the process. With `shows_errors`, what
    the plugin prints appears on standard error.
    """
    # Without -P, any file in the working directory could take the place of a module.
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, *([] if shows_errors else ["-P"]), "-m", CHILD),
        stdin=asyncio.subprocess.PIPE,
        stdout=asyncio.subprocess.PIPE,
        stderr=None if shows_errors else asyncio.subprocess.DEVNULL,
        env=child_environment(environment or {}),
    )
    request = {
        "name": name,
        "messages": messages,
        "budget": budget,
        "config": config,
        "timeout_s": timeout_s,
    }
    try:
        async with asyncio.timeout(timeout_s):
            output, _ = await process.communicate(encode_json(request))
    except TimeoutError:
        raise RunError("timeout", f"The plugin took more than {timeout_s:g} s.") from None
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()
    if len(output) > RESPONSE_BYTES_MAX:
        raise RunError("too_long", f"The response has more than {RESPONSE_BYTES_MAX} bytes.")
    if process.returncode:
        raise RunError("crashed", f"The plugin's process ended with code {process.returncode}.")
    response = decode_object(output)
    if response.get("missing"):
        raise RunError("config", f"No plugin {name!r} is installed on this node.")
    if "error" in response:
        raise RunError("plugin", f"The plugin raised {response['error']}.")
    return response


async def plugin_replacement(run: CompactorRun, config: Plugin) -> list[NewMessage]:
    """The plugin's messages for the range. Raises `RunError`."""
    prefix, messages = _decode(run.prefix), _decode(run.messages)
    budget = run.result_tokens_max + sum(message["token_count"] for message in prefix)
    response = await call_plugin(
        config.name, [*prefix, *messages], budget, config.config, config.timeout_s
    )
    return read_replacement(without_prefix(response["result"], prefix))


def without_prefix(result: Any, prefix: list[dict[str, Any]]) -> Any:
    """The result without the system messages, which stay where they are. Raises `RunError` if the
    plugin dropped or changed one."""
    if not isinstance(result, list):
        raise RunError("invalid", "The plugin returned no list of messages.")
    rest = list(result)
    for message in prefix:
        if message not in rest:
            raise RunError("invalid", "The plugin dropped or changed a system message.")
        rest.remove(message)
    return rest
