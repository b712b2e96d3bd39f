"""A caller sees that a slow server is alive."""

import threading

import pytest

from support.gateway.gateways import Gateway, error_of, user
from support.gateway.model_server import Model, Step, chunk, end, text

pytestmark = pytest.mark.slow

COMMENT = b": PROCESSING\n\n"
TOO_LONG = {"error": {"code": "context_length_exceeded", "message": "too long"}}


@pytest.mark.parametrize("sign", [COMMENT, chunk({}), {"choices": []}])
def test_each_sign_of_life_reaches_the_caller(gateway: Gateway, model: Model, sign: Step):
    steps = [threading.Event() for _ in range(4)]
    model.plays.append(
        [sign, steps[0], sign, steps[1], text("Hi"), steps[2], sign, steps[3], end()]
    )
    awaited = ["event: response.in_progress"] * 2 + ["event: response.output_text.delta", ":"]
    body = {"model": "chat", "input": "Go", "stream": True, "store": False}
    with gateway.http.stream("POST", "/responses", json=body, timeout=30) as response:
        lines = response.iter_lines()
        for beginning, step in zip(awaited, steps, strict=True):
            assert any(line.startswith(beginning) for line in lines)
            step.set()
        assert "event: response.completed" in lines


def test_a_refusal_behind_a_sign_of_life_still_shrinks_the_window(gateway: Gateway, model: Model):
    history = [user("word " * 40), {"role": "assistant", "content": "Yes"}] * 10
    model.plays.append([COMMENT, go := threading.Event(), TOO_LONG])
    with gateway.streaming([*history, user("Last")], store=False) as events:
        next(events)
        go.set()
        assert [*events][-1]["type"] == "response.completed"
    assert len(model.said(1)) < len(model.said(0))


def test_a_failure_behind_a_sign_of_life_keeps_its_code(gateway: Gateway, model: Model):
    model.plays.append([COMMENT, go := threading.Event(), TOO_LONG])
    with gateway.streaming("Go", store=False, truncation="disabled") as events:
        next(events)
        go.set()
        assert [*events][-1]["response"]["error"]["code"] == "context_length_exceeded"
    model.plays.append([COMMENT, TOO_LONG])
    response = gateway.post("Go", store=False, truncation="disabled")
    assert error_of(response) == (400, "context_length_exceeded")
