"""Whole conversations with the providers' SDKs: no request is refused, also after compactions."""

from pathlib import Path

import pytest

from formats.apps import ai_sdk_app, python_app
from formats.apps.recorded import recorded
from formats.provider import running
from formats.validators.processes import Process
from support.nodes.processes import running_node

pytestmark = pytest.mark.usefixtures("installed_validators")

CONVERSATIONS = 12
APPROVAL_EVERY = 3
BUDGETS = (2_000, 4_000, 8_000)
MODELS = (
    ("openai", "gpt-5.5"),
    ("openai", "deepseek-v4-pro"),
    ("openai", "kimi-k3"),
    ("openai", "mistral-large-latest"),
    ("openai-responses", "gpt-5.5"),
    ("anthropic", "claude-opus-5-5"),
    ("anthropic", "claude-sonnet-4-6"),
    ("gemini", "gemini-3.8-flash"),
    ("gemini", "gemini-2.5-pro"),
)
AI_SDK_MODELS = ("gpt-5.5", "claude-opus-5-5", "gemini-3.8-flash", "mistral-large-latest")

Asks = list[dict[str, object]]


def streamed_or_not(*models: tuple[str, str]) -> Asks:
    return [
        {"format": format, "model": model, "is_streamed": is_streamed}
        for is_streamed in (False, True)
        for format, model in models
    ]


def in_a_chat_or_not(*models: str) -> Asks:
    return [
        {"format": format, "model": model, "approval_every": APPROVAL_EVERY}
        for format in ("ai-sdk", "ai-sdk-model")
        for model in models
    ]


@pytest.mark.parametrize(
    "asks",
    [*map(streamed_or_not, MODELS), streamed_or_not(*MODELS)],
    ids=[*("-".join(each) for each in MODELS), "by turns"],
)
@pytest.mark.full
def test_w7_no_request_of_the_providers_sdks_is_refused(asks: Asks, tmp_path: Path) -> None:
    check_conversations(python_app(), asks, tmp_path)


@pytest.mark.parametrize(
    "asks",
    [
        *(in_a_chat_or_not(model) for model in AI_SDK_MODELS),
        in_a_chat_or_not(*AI_SDK_MODELS),
    ],
    ids=[*AI_SDK_MODELS, "by turns"],
)
@pytest.mark.full
def test_w7_no_request_of_the_ai_sdk_is_refused(asks: Asks, tmp_path: Path) -> None:
    check_conversations(ai_sdk_app(), asks, tmp_path)


def check_conversations(app: Process, asks: Asks, folder: Path) -> None:
    """Hold recorded conversations, whose windows are compacted on the way."""
    problems: list[object] = []
    with running_node(folder) as node, running() as provider:
        for number, conversation in enumerate(recorded(CONVERSATIONS)):
            provider.answer = conversation.script("Let me think about this.")
            chat = {
                "url": f"{node.url}/v1/contexts/{conversation.id}",
                "provider": provider.url,
                "config": {"token_budget": BUDGETS[number % len(BUDGETS)]},
                "system": conversation.system,
                "questions": conversation.questions,
                "results": conversation.results,
                "asks": asks,
            }
            if error := app.ask(chat):
                problems.append((conversation.id, error))

    print(f"{len(provider.answered)} requests answered, {len(provider.refused)} refused")
    assert problems == []
    assert provider.answered and not provider.refused
