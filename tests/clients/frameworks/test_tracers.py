"""`respond` reads the bytes under an SDK's stream only if nobody else wants its chunks."""

from functools import cached_property

import anthropic
import openai
import pytest
from langsmith import trace, tracing_context
from langsmith.wrappers import wrap_anthropic, wrap_openai

from contextstore.core.raw_streams import is_untouched

QUESTION = {"id": "q", "role": "user", "content": "Is it warm?"}

CALLS = {
    "openai": lambda wrap, **request: wrap(openai.OpenAI()).chat.completions.create(
        model="gpt-5.2", **request
    ),
    "openai-responses": lambda wrap, **request: wrap(openai.OpenAI()).responses.create(
        model="gpt-5.2", **request
    ),
    "anthropic": lambda wrap, **request: wrap(anthropic.Anthropic()).messages.create(
        model="claude-opus-5-5", max_tokens=100, **request
    ),
}

pytestmark = pytest.mark.parametrize("format", CALLS)


def answer(store, chat_id, format, wrap=lambda client: client, change=lambda stream: None):
    """Return the answer's text, and whether its stream was read as bytes."""
    are_raw = []

    def ask(window):
        stream = CALLS[format](wrap, stream=True, **window.request)
        change(stream)
        are_raw.append(is_untouched(stream))
        return stream

    text = store.context(chat_id).respond(QUESTION, ask, format=format).result().text
    assert text
    return text, *are_raw


def test_the_sdks_own_stream_is_read_as_bytes(store, chat_id, format):
    assert answer(store, chat_id, format)[1]


def test_langsmith_gets_the_whole_answer(store, chat_id, format):
    wrap = wrap_anthropic if format == "anthropic" else wrap_openai
    with tracing_context(enabled="local"), trace("request") as root:
        text, _ = answer(store, chat_id, format, wrap)

    (run,) = root.child_runs
    assert text in str(run.outputs)


def test_a_tracer_that_replaces_the_iterator_gets_each_chunk(store, chat_id, format):
    seen = []

    def patch(stream):  # as Sentry does
        stream._iterator = (seen.append(each) or each for each in stream._iterator)

    assert not answer(store, chat_id, format, change=patch)[1]
    assert len(seen) > 2


def test_a_tracer_that_patches_the_class_gets_each_chunk(store, chat_id, format, monkeypatch):
    kind, seen = (anthropic if format == "anthropic" else openai).Stream, []
    own = kind.__iter__
    monkeypatch.setattr(kind, "__iter__", lambda it: (seen.append(at) or at for at in own(it)))

    assert not answer(store, chat_id, format)[1]
    assert len(seen) > 2


def test_a_tracer_that_patches_the_iterators_property_gets_each_chunk(
    store, chat_id, format, monkeypatch
):
    kind, seen = (anthropic if format == "anthropic" else openai).Stream, []
    traced = cached_property(lambda it: (seen.append(at) or at for at in it.__stream__()))
    traced.__set_name__(kind, "_iterator")
    monkeypatch.setattr(kind, "_iterator", traced, raising=False)  # as Sentry does for Anthropic

    assert not answer(store, chat_id, format)[1]
    assert len(seen) > 2
