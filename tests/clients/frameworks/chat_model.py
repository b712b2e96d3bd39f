"""A model of LangChain whose answer follows from its input, and which records each input."""

import json
import zlib
from collections.abc import Sequence
from typing import Any

from langchain_core.language_models import BaseChatModel
from langchain_core.messages import AIMessage, BaseMessage, convert_to_openai_messages
from langchain_core.outputs import ChatGeneration, ChatResult


class ScriptedModel(BaseChatModel):
    """Calls the tools that a question names after "Use", all at once. Otherwise it says a word."""

    inputs: list[str]
    """As JSON, in the form that OpenAI gets."""
    delegated: str = "find"
    """The tool that a sub-agent is told to use."""

    @property
    def _llm_type(self) -> str:
        return "scripted"

    def bind_tools(self, tools: Sequence[Any], **options: Any) -> ScriptedModel:
        return self

    def _generate(self, messages: list[BaseMessage], *_: Any, **options: Any) -> ChatResult:
        # A window puts a placeholder before a conversation that begins with an answer.
        messages = [each for each in messages if each.text != "[start]"]
        given = json.dumps(_joined(convert_to_openai_messages(messages)), sort_keys=True)
        self.inputs.append(given)
        mark, last = f"{zlib.crc32(given.encode()):x}", messages[-1]
        is_order = last.type == "human" and last.text.startswith("Use ")
        calls = [
            {"id": f"{mark}-{index}", "name": name, "args": self._args(name, f"{mark}-{index}")}
            for index, name in enumerate(last.text.split(".")[0].split()[1:] if is_order else [])
        ]
        answer = AIMessage("" if calls else f"Answer {mark}.", name="bot", tool_calls=calls)
        return ChatResult(generations=[ChatGeneration(message=answer)])

    def _args(self, tool: str, mark: str) -> dict[str, str]:
        if tool == "task":  # It starts a sub-agent.
            return {"description": f"Use {self.delegated}. {mark}", "subagent_type": "helper"}
        return {"topic": mark}


def _joined(messages: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """Join each message that has only calls to an answer right before it, as a window does."""
    joined: list[dict[str, Any]] = []
    for each in messages:
        follows_answer = joined and joined[-1]["role"] == "assistant" and joined[-1]["content"]
        if follows_answer and each.get("tool_calls") and not each["content"]:
            text = joined.pop()["content"]  # The joined message has no speaker's name.
            each = {"role": "assistant", "content": text, "tool_calls": each["tool_calls"]}
        joined.append(each)
    return joined
