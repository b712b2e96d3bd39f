"""A model that says what a test has scripted, and keeps the windows that it has got."""

import json

import httpx


class Refused(Exception):
    """Looks like an error of OpenAI's or Anthropic's SDK, or without its request, of Boto."""

    def __init__(self, message, status_code=400, has_request=True):
        if has_request:
            self.request = httpx.Request("POST", "http://model.invalid", json={"input": []})
        self.status_code, self.body = status_code, {"error": {"message": message}}


class Model:
    """Returns or raises these in turn, and says "Fine." after them."""

    def __init__(self, *script):
        self.windows, self._script = [], iter(script)

    def __call__(self, window):
        self.windows.append(window)
        if isinstance(step := next(self._script, "Fine."), Exception):
            raise step
        return step


def question(number, text=None):
    return {"id": f"q{number}", "role": "user", "content": text or f"Question {number}"}


def call(number, text=None):
    function = {"name": "pay", "arguments": json.dumps({"order": number})}
    calls = [{"id": f"c{number}", "type": "function", "function": function}]
    return {"role": "assistant", "content": text, "tool_calls": calls}


def seen_in(window):
    return json.dumps(window.request)


def steps_of(chat):
    """Return the first message with words or calls of each of the model's responses."""
    return [
        each["seq"]
        for each in chat.history(branch="all")
        if each["role"] == "assistant" and "turn" in each["metadata"]
        if any(part.get("text") or "tool" in part["type"] for part in each["parts"])
    ]
