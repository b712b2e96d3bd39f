"""Calls for mypy and pyright, which `tests/clients/test_library_types.py` runs on this file.

Each line that ends with "wrong" must get an error, and no other line may get one.
"""

from typing import Any, assert_type

from anthropic import Anthropic
from anthropic.types import Message
from google import genai
from google.genai.types import GenerateContentResponse
from openai import OpenAI
from openai.types.chat import ChatCompletion
from openai.types.responses import Response

from context_windows import ModelProfile, RequestRules, convert, count, fit


def right(chat: list[Any], openai: OpenAI, claude: Anthropic, gemini: genai.Client) -> None:
    window = fit(chat, model="gpt-5.2", budget=32_000, format="openai")
    assert_type(openai.chat.completions.create(model="gpt-5.2", **window.request), ChatCompletion)
    assert_type(openai.chat.completions.create(model="", messages=window.messages), ChatCompletion)
    items = fit(chat, model="gpt-5.2", format="openai-responses", policy="last_n").request
    assert_type(openai.responses.create(model="gpt-5.2", **items), Response)
    blocks = convert(chat, format="anthropic", instructions="Be brief.").request
    assert_type(claude.messages.create(model="claude-opus-4-5", max_tokens=9, **blocks), Message)
    contents = fit(chat, model="gemini-2.5-pro", format="gemini").request
    assert_type(gemini.models.generate_content(model="", **contents), GenerateContentResponse)
    fit(chat, model="", policy={"strategy": "auto", "config": {"clear_media": {"keep_last": 1}}})
    fit(chat, model="", model_profile=ModelProfile(rules=RequestRules(tools=False)))


def wrong(chat: list[Any], openai: OpenAI, claude: Anthropic) -> None:
    fit(chat, model="", format="antropic")  # wrong
    fit(chat, model="", policy="agnet")  # wrong
    fit(chat, model="", policy={"strategy": "last_n", "config": {"limits": 3}})  # wrong
    fit(chat, model="", policy={"strategy": "manual", "config": {"limit": 3}})  # wrong
    fit(chat, model="", tools=7)  # wrong
    fit(chat, model="", instructions=7)  # wrong
    fit(chat, model="", budget="32k")  # wrong
    fit(chat, model="", trigger=0.8)  # wrong
    count(chat, model="", tokenizer="o200k")  # wrong
    convert(chat)  # wrong
    RequestRules(system_messages="last")  # wrong
    for_openai = fit(chat, model="", format="openai")
    for_claude = fit(chat, model="", format="anthropic")
    openai.chat.completions.create(model="", **for_claude.request)  # wrong
    openai.responses.create(model="", **for_openai.request)  # wrong
    claude.messages.create(model="", max_tokens=9, **for_openai.request)  # wrong
    openai.chat.completions.create(model="", **for_openai)  # wrong
    print(for_openai.omitted[0]["code"] == "evict")  # wrong
