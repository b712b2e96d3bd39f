"""`ModelProfile`: one description of a model, from our table or from the caller."""

import ast
import dataclasses
import tomllib
from pathlib import Path
from typing import Any, get_args

import pytest

import context_windows
from context_windows import (
    Format,
    InvalidInputError,
    ModelProfile,
    PromptCaching,
    RequestRules,
    Tokenizer,
    count,
    fit,
    model_profile,
)
from context_windows.formats import FORMATS
from context_windows.models import catalog, profiles
from context_windows.tokens import TOKENIZERS

HELLO = {"role": "user", "content": "Hello"}
FUNCTION = {"name": "find", "arguments": "{}"}
CALLS = [{"id": each, "type": "function", "function": FUNCTION} for each in ("a", "b")]
HISTORY = [
    HELLO,
    {"role": "assistant", "content": None, "tool_calls": CALLS},
    *({"role": "tool", "tool_call_id": each, "content": "Found."} for each in ("a", "b")),
]

ENTRY = """
names = "acme-*"
context_tokens = 64_000
answer_tokens = 8_000
tokenizer = "o200k_base"
media = ["image"]
caching.breakpoints = "anthropic"
rules = { chat_template = true, parallel_calls = false, call_ids = "nine_characters" }
"""
ACME = ModelProfile(
    context_tokens=64_000,
    answer_tokens=8_000,
    tokenizer="o200k_base",
    media=frozenset({"image"}),
    caching=PromptCaching(breakpoints="anthropic"),
    rules=RequestRules(chat_template=True, parallel_calls=False, call_ids="nine_characters"),
)


def test_a_caller_describes_a_model_that_we_do_not_know() -> None:
    window = fit(HISTORY, model="acme-1", model_profile=ACME)

    assert (window.token_budget, window.warnings) == (56_000, [])
    assert [each["role"] for each in window.messages] == ["user", *["assistant", "tool"] * 2]
    assert len(window.messages[2]["tool_call_id"]) == 9
    assert "cache_control" in str(window.messages[-1])
    assert count([HELLO], model="acme-1", model_profile=ACME) == count([HELLO], model="gpt-5.2")


def test_a_new_family_takes_one_entry_of_the_table() -> None:
    tables = catalog.read_tables()
    extended = tables._replace(families=[*tables.families, tomllib.loads(ENTRY)])

    found = catalog.build_profile("router/acme-2-20270101", extended)

    assert found == dataclasses.replace(ACME, name="acme-2", is_known=False)


def test_a_caller_corrects_one_fact_of_a_known_model() -> None:
    known = model_profile("gpt-4")
    larger = dataclasses.replace(known, context_tokens=100_000)

    budgets = [
        fit([HELLO], model="gpt-4", model_profile=each).token_budget for each in (known, larger)
    ]

    assert budgets[0] < 8_192 < 90_000 < budgets[1]


def test_a_new_model_with_the_profile_of_an_older_one_gets_its_own_thinking_back() -> None:
    thought = {"type": "thinking", "thinking": "Hm.", "signature": "c2ln"}
    answer = {"role": "assistant", "content": [thought, {"type": "text", "text": "Hi"}]}
    history = [HELLO, {**answer, "model": "claude-opus-9-20280101"}, HELLO]

    window = fit(history, model="claude-opus-9", model_profile=model_profile("claude-opus-4-5"))

    assert window.messages[1]["content"][0] == thought


@pytest.mark.parametrize(
    ("arguments", "advice"),
    [
        ({"model_profile": {"context_tokens": 8}}, "must be a ModelProfile"),
        ({"model_profile": ACME, "model_family": "gpt-4"}, "takes the place of model_family"),
        ({"model_profile": dataclasses.replace(ACME, tokenizer="gpt2")}, "model_profile.tokenizer"),
        (
            {"model_profile": ModelProfile(rules=RequestRules(parallel_calls=False))},
            "chat_template",
        ),
        ({"model_profile": ModelProfile()}, "give a budget"),
    ],
)
def test_an_invalid_profile_is_refused(arguments: dict[str, Any], advice: str) -> None:
    with pytest.raises(InvalidInputError, match=advice):
        fit([HELLO], model="acme-1", **arguments)


@pytest.mark.slow
def test_the_table_has_only_fields_that_exist() -> None:
    """A misspelt field would be ignored."""

    def fields(*kinds: Any) -> set[str]:
        return {field.name for kind in kinds for field in dataclasses.fields(kind)}

    known = {
        "rules": fields(RequestRules),
        "weights": fields(RequestRules) | {"tokens"},
        "caching": fields(PromptCaching),
        "media_limits": fields(profiles.MediaLimits),
        "rates": fields(profiles.TokenRates),
        "template": fields(profiles.TemplateCosts, profiles.ToolMarkup),
    }
    others = fields(ModelProfile) | {"names", "hosted_with_template", "long_context_pages"}
    for entry in catalog.read_tables().families:
        for key, value in entry.items():
            assert value.keys() <= known[key] if key in known else key in others, entry
        for pattern in entry["names"].split():
            model_profile(pattern.replace("*", ""))  # Raises for a value of the wrong type.


@pytest.mark.slow
def test_only_the_package_models_knows_names_of_models() -> None:
    families = ("gpt", "claude", "gemini-", "mistral-", "llama", "qwen", "deepseek-", "nova-", "o1")
    package = Path(context_windows.__file__).parent
    tests = [
        f"{file.relative_to(package)}:{node.lineno}"
        for file in package.rglob("*.py")
        if file.parent.name != "models"
        for node in ast.walk(ast.parse(file.read_text("utf-8")))
        if isinstance(node, ast.Call) and getattr(node.func, "attr", "") in ("startswith", "match")
        if "model" in ast.unparse(node.func).replace("ai_sdk_model", "")
        or any(f"'{family}" in ast.unparse(node) for family in families)
    ]
    assert tests == []


def test_the_literal_types_name_what_the_library_has() -> None:
    assert (set(get_args(Format)), set(get_args(Tokenizer))) == (set(FORMATS), set(TOKENIZERS))
