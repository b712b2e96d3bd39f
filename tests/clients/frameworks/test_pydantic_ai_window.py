"""The library's capability for Pydantic AI. tests/ways_in has its long runs."""

from typing import Any

import pytest
from pydantic_ai import Agent, BinaryContent, ModelRetry, ToolReturn
from pydantic_ai.messages import (
    ModelMessage,
    ModelRequest,
    ModelResponse,
    TextPart,
    ThinkingPart,
    ToolCallPart,
    ToolReturnPart,
    UserPromptPart,
)
from pydantic_ai.models.function import AgentInfo, FunctionModel
from scripted_openai import LONG

from context_windows import FitWarning, InvalidInputError, fit
from context_windows.frameworks.pydantic_ai import WindowCapability

IMAGE = BinaryContent(b"\x89PNG\xff\xfe\xfb\xef", media_type="image/png")


class Scripted:
    """Gives its answers in order, then says "Yes.", and notes each call."""

    def __init__(self, *answers: Any, name: str = "gpt-5.2") -> None:
        self.inputs: list[list[ModelMessage]] = []
        self.model = FunctionModel(self._answer, model_name=name)
        self._answers = list(answers)

    def _answer(self, messages: list[ModelMessage], info: AgentInfo) -> ModelResponse:
        self.inputs.append(messages)
        return ModelResponse([self._answers.pop(0) if self._answers else TextPart("Yes.")])

    @property
    def parts(self) -> list[Any]:
        return [part for message in self.inputs[-1] for part in message.parts]


def steps(count: int) -> list[ModelMessage]:
    messages: list[ModelMessage] = [ModelRequest([UserPromptPart("Is it warm?")])]
    for at in range(count):
        thinking = ThinkingPart("Hm.", signature=f"s{at}", provider_name="anthropic")
        result = ToolReturnPart("weather", LONG if at else f"{LONG} drizzle", f"c{at}")
        messages += [ModelResponse([thinking, ToolCallPart("weather", {}, f"c{at}")])]
        messages += [ModelRequest([result])]
    return [*messages, ModelResponse([TextPart("No.")])]


async def test_a_run_that_fits_is_the_same_as_without_the_capability() -> None:
    def draw() -> Any:
        return ToolReturn([{"size": 1}, IMAGE], content="It is drawn.")

    def silent() -> None:
        return None

    def stubborn() -> str:
        raise ModelRetry("Try again.")

    seen = []
    for capabilities in ([], [WindowCapability(budget=10_000)]):
        model = Scripted(*(ToolCallPart(name, {}, name) for name in ("draw", "silent", "stubborn")))
        agent = Agent(model.model, system_prompt="Be brief.", tools=[draw, silent, stubborn])
        await agent.run(["Look.", IMAGE], capabilities=capabilities)
        seen.append([(type(part), getattr(part, "content", None)) for part in model.parts])
    assert seen[0] == seen[1]


async def test_the_history_stays_whole_and_the_model_gets_its_own_objects() -> None:
    model, history, windows = Scripted(), steps(12), []
    capability = WindowCapability(budget=2000, on_window=windows.append)
    result = await Agent(model.model, capabilities=[capability]).run(
        "And?", message_history=history
    )

    assert len(result.all_messages()) == len(history) + 2
    assert "drizzle" in str(result.all_messages()) and "drizzle" not in str(model.inputs)
    assert any(part is history[-2].parts[0] for part in model.parts)
    assert windows[0].used_tokens <= 2000 and windows[0].omitted[0]["code"] == "evicted"


async def test_the_model_finds_what_has_left_the_window() -> None:
    search = ToolCallPart("search_history", {"query": "drizzle"}, "s")
    model = Scripted(search, ToolCallPart("read_message", {"seq": 3}, "r"))
    agent = Agent(model.model, capabilities=[WindowCapability(budget=2500, history_tools=True)])
    await agent.run("And?", message_history=steps(12))
    assert "drizzle" not in str(model.inputs[0])
    assert "#3" in model.inputs[1][-1].parts[-1].content
    assert "drizzle" in model.parts[-1].content


async def test_images_above_the_limit_become_notes() -> None:
    model = Scripted()
    other = BinaryContent(IMAGE.data + b"1", media_type="image/png")
    agent = Agent(model.model, capabilities=[WindowCapability(images_max=1)])
    first = await agent.run(["One", IMAGE])
    await agent.run(["Two", other], message_history=first.all_messages())
    assert [model.parts[0].content, model.parts[2].content] == [
        ["One", "[file left out]"],
        ["Two", other],
    ]


async def test_a_warning_reaches_the_user() -> None:
    agent = Agent(Scripted().model, capabilities=[WindowCapability(budget=500)])
    with pytest.warns(FitWarning, match="middle is left out"):
        await agent.run(LONG * 5)


@pytest.mark.parametrize("options", [{"budget": 0}, {"format": "openai"}])
def test_an_invalid_option_fails_at_once(options: Any) -> None:
    with pytest.raises((InvalidInputError, TypeError), match=next(iter(options))):
        WindowCapability(**options)


def test_fit_names_the_capability_for_these_messages() -> None:
    with pytest.raises(InvalidInputError, match="WindowCapability"):
        fit(steps(1), model="gpt-5.2")


async def test_a_conversation_that_openai_keeps_is_rejected() -> None:
    agent = Agent(Scripted().model, capabilities=[WindowCapability(budget=500)])
    settings: Any = {"openai_previous_response_id": "auto"}
    with pytest.raises(InvalidInputError, match="Remove openai_previous_response_id"):
        await agent.run("Hello", model_settings=settings)
