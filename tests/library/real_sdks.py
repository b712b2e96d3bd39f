"""Runs the manual's page with OpenAI's SDK, and gives `fit` the objects of real SDKs.

`tests/product/test_install.py` runs this in an environment that has them. The argument is the page.
"""

import contextlib
import io
import json
import os
import re
import sys
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

from anthropic.types import Message
from google.genai import types
from langchain_core.messages import AIMessage, HumanMessage, ToolMessage, messages_from_dict
from langchain_core.tools import tool
from openai import NOT_GIVEN
from openai.types.chat import ChatCompletion
from pydantic import BaseModel

from context_windows import fit

CALL = {"id": "c1", "type": "function", "function": {"name": "find", "arguments": '{"id":7}'}}


def completion(**message: object) -> dict[str, object]:
    choice = {"index": 0, "finish_reason": "stop", "message": {"role": "assistant", **message}}
    about = {"id": "1", "object": "chat.completion", "created": 0, "model": "gpt-5.2"}
    return {**about, "choices": [choice]}


class Model(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        request = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        body = json.dumps(completion(content=f"Re: {request['messages'][-1]['content']}")).encode()
        self.send_response(200)
        self.send_header("Content-Type", "application/json")
        self.end_headers()
        self.wfile.write(body)


def run_page(page: str) -> None:
    """The comment behind each `print` is its output."""
    server = HTTPServer(("127.0.0.1", 0), Model)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    os.environ.update(OPENAI_BASE_URL=f"http://127.0.0.1:{server.server_port}", OPENAI_API_KEY="k")
    code, names = "".join(re.findall(r"(?s)```python\n(.*?)```", page)), {}
    with contextlib.redirect_stdout(io.StringIO()) as said:
        exec(code, names)
    assert said.getvalue().splitlines() == re.findall(r"print\(.*\)  # (.*)", code), said.getvalue()
    answer = fit(names["messages"], model="gpt-5.2").messages[-1]
    assert (answer["role"], answer["content"]) == ("assistant", "Re: Where is my order?")


def check_objects() -> None:
    """A question, a call and its result mean the same in each SDK."""
    question = {"role": "user", "content": "Where?"}
    result = {"role": "tool", "tool_call_id": "c1", "content": "Here"}
    use = {"type": "tool_use", "id": "c1", "name": "find", "input": {"id": 7}}
    claude = {"id": "m", "type": "message", "role": "assistant", "model": "claude-opus-4-5"}
    usage = {"input_tokens": 1, "output_tokens": 1}
    called = types.Part(function_call=types.FunctionCall(id="c1", name="find", args={"id": 7}))
    candidate = types.Candidate(content=types.ModelContent(called))
    for history in (
        [question, ChatCompletion.model_validate(completion(tool_calls=[CALL])), result],
        [question, Message(**claude, content=[use], usage=usage, stop_reason="tool_use"), result],
        [
            types.UserContent("Where?"),
            types.GenerateContentResponse(candidates=[candidate]),
            result,
        ],
        [
            HumanMessage("Where?"),
            AIMessage("", tool_calls=[{"id": "c1", "name": "find", "args": {"id": 7}}]),
            ToolMessage("Here", tool_call_id="c1", artifact=object()),
        ],
    ):
        first, call, last = fit(history, model="gpt-5.2", format="openai").messages
        assert (first, call["tool_calls"], last) == (question, [CALL], result), history
        for content in fit(history, model="gemini-3-pro-preview", format="gemini").messages:
            types.Content.model_validate(content)
        assert (
            len(messages_from_dict(fit(history, model="gpt-5.2", format="langchain").messages)) == 3
        )


def check_tools() -> None:
    @tool
    def weather(city: str) -> str:
        """Look outside."""
        return city

    class Weather(BaseModel):
        """Look outside."""

        city: str

    question = {"role": "user", "content": "Rain?"}
    for each in fit([question], model="gpt-5.2", tools=[weather, Weather]).request["tools"]:
        assert each["function"]["description"] == "Look outside."
        assert each["function"]["parameters"]["required"] == ["city"]
    blocked = types.GenerateContentResponse(candidates=[types.Candidate(finish_reason="SAFETY")])
    window = fit([question, blocked, question], model="gpt-5.2", format="openai", tools=NOT_GIVEN)
    assert list(window.request) == ["messages"]


run_page(Path(sys.argv[1]).read_text("utf-8"))
check_objects()
check_tools()
