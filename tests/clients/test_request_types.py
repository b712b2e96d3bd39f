"""`Window.request` has the type of its format."""

import inspect
import subprocess
import sys
from pathlib import Path
from typing import Any, get_type_hints

import pytest

from contextstore import Context, Store, Turn, formats
from contextstore.core.overloads import ReadOptions, StepOptions, WindowOptions

TYPES = {
    "openai": formats.OpenAIRequest,
    "openai-responses": formats.OpenAIResponsesRequest,
    "anthropic": formats.AnthropicRequest,
    "gemini": formats.GeminiRequest,
    "bedrock": formats.BedrockRequest,
}
PROGRAM = """
from typing import Any, Literal, assert_type, overload
from contextstore import AsyncContext, Context, Turn, formats

@overload
def create(*, messages: list[Any], tools: Any = ..., stream: Literal[False] = ...) -> str: ...
@overload
def create(*, messages: list[Any], tools: Any = ..., stream: Literal[True]) -> bytes: ...
def create(**arguments: Any) -> Any: ...

async def main(chat: Context, other: AsyncContext, turn: Turn) -> None:
    window = chat.window("openai", budget=1000)
    assert_type(create(**window.request), str)
    assert_type(create(**(await other.step("openai", {}, window=window)).request), str)
    assert_type(turn.step("gemini", {}).request, formats.GeminiRequest)
    create(**chat.window("anthropic").request)  # type: ignore[call-overload]
"""


@pytest.mark.sampled
@pytest.mark.parametrize("format", TYPES)
def test_a_request_has_the_keys_of_its_type(store: Store, format: str) -> None:
    tools = [{"name": "track", "input_schema": {"type": "object"}}]
    question = {"role": "user", "content": "Where is my order?"}
    bare = store.context(format).step(format, question).request
    full = store.context(format, instructions="Be brief.", tools=tools).window(format).request
    assert bare.keys() >= TYPES[format].__required_keys__
    # Only a request during one of Claude's own programs has a container.
    assert full.keys() == TYPES[format].__annotations__.keys() - {"container"}


@pytest.mark.parametrize(
    ("method", "options"),
    [(Context.window, WindowOptions), (Context.step, StepOptions), (Turn.step, ReadOptions)],
)
def test_the_overloads_take_the_arguments_of_their_method(method: Any, options: Any) -> None:
    parameters = inspect.signature(method).parameters.values()
    keywords = {each.name: each.annotation for each in parameters if each.kind is each.KEYWORD_ONLY}
    assert keywords == get_type_hints(options)


@pytest.mark.slow
@pytest.mark.full
def test_a_type_checker_keeps_the_response_type_and_finds_the_wrong_sdk(tmp_path: Path) -> None:
    (program := tmp_path / "program.py").write_text(PROGRAM)
    root = Path(__file__).resolve().parents[2]
    command = [sys.executable, "-m", "mypy", str(program)]
    result = subprocess.run(command, cwd=root, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stdout
