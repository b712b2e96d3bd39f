"""The same small chat app, written for each way to run a turn.

An app gets a request such as `{"chat": "c", "message": {…}, "stream": true}`, with any of the
options `question`, `replaces`, `regenerate` and `if_busy`. It asks the puppet's model, runs its
tools, and returns `{"ending": …, "answer": …}`, or `{"status": 409}` if the store refuses.

The tool `pay` needs an approval. The ending is None while the turn waits for that, and a request
with `"decision": {"call_id": …, "approved": …}` gives it. These fields choose another route:

- `"approval": "stated"` leaves the pause to the node, and `"forgotten"` knows of no approval.
- `"reads": true` says that the tool `work` only reads.
- `steps_max` limits the calls of the model, except in an app that uses a `Turn`.
- `worker` names the app for takeovers, with the same exception. With `"takes_over": true`, it
  waits for an offer, and answers that in place of the message.
"""

import json
import subprocess
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any
from uuid import uuid4

import httpx

from contextstore import Conflict, Store
from support.clients.typescript_client import build_client
from support.machine.missing import skip_outside_ci
from support.turns.puppet import Json
from support.turns.respond_app import PAY, READING_WORK, asked_in, respond_app

App = Callable[[Json], Json]
OPTIONS = "replaces", "regenerate", "if_busy"


class Model:
    """Calls the puppet for one chat."""

    def __init__(self, http: httpx.Client, url: str, request: Json) -> None:
        self._http, self._url, self._streams = http, url, request["stream"]
        self._headers = {"X-Chat": request["chat"]}

    def ask(self, messages: Any, on_text: Callable[[str], object]) -> Json:
        """Return the model's response. Raises `httpx.HTTPError` if it breaks."""
        body = {"messages": messages, "stream": self._streams}
        url = f"{self._url}/v1/chat/completions"
        with self._http.stream("POST", url, json=body, headers=self._headers) as response:
            if not self._streams:
                return dict(json.loads(response.raise_for_status().read()))
            message: Json = {"role": "assistant", "content": ""}
            for line in response.iter_lines():
                if line.startswith("data: {"):
                    (choice,) = json.loads(line[6:])["choices"]
                    for call in choice["delta"].get("tool_calls", ()):
                        del call["index"]
                        message.setdefault("tool_calls", []).append(call)
                    if text := choice["delta"].get("content"):
                        on_text(text)
                        message["content"] += text
            return {"choices": [{"message": message, "finish_reason": choice["finish_reason"]}]}

    def run_tool(self, call_id: str, arguments: Any) -> Json:
        response = self._http.post(f"{self._url}/tool", json=arguments, headers=self._headers)
        output = response.json()["choices"][0]["message"]["content"]
        content = output if response.is_success else "The call has failed with an error."
        return {"role": "tool", "tool_call_id": call_id, "content": content}


@contextmanager
def python_app(store_url: str, model_url: str) -> Iterator[App]:
    def answer(request: Json) -> Json:
        tools: Json = {"tools": [PAY]} if request.get("approval") == "stated" else {}
        chat, model = store.context(request["chat"], **tools), Model(http, model_url, request)
        judged = () if "approval" in request else ("pay",)
        options = {name: request[name] for name in OPTIONS if name in request}
        try:
            turn = chat.turn(asked_in(request), **options)
        except Conflict as error:
            return {"status": error.status}
        with suppress(httpx.HTTPError, Conflict), turn:
            while turn.answer is None and not turn.is_paused:
                undecided = [at for at in turn.calls if at.name in judged and not at.approved]
                if not turn.calls:
                    turn.append(model.ask(turn.window("openai").messages, turn.write))
                elif turn.calls[0] in undecided:
                    turn.pause(*undecided)
                else:
                    turn.append(model.run_tool(turn.calls[0].id, turn.calls[0].arguments))
        return {"ending": turn.ending, "answer": turn.answer or ""}

    with Store(store_url) as store, httpx.Client(timeout=60, verify=False) as http:
        yield answer


@contextmanager
def http_app(store_url: str, model_url: str) -> Iterator[App]:
    """Uses no client. Without a heartbeat, each of its steps must take less than 12 seconds."""

    def answer(request: Json) -> Json:
        url = f"{store_url}/v1/contexts/{request['chat']}/turns"
        fields = "message", "question", *OPTIONS
        body = {name: request[name] for name in fields if name in request}
        if "decision" in request:
            body = {"decisions": [request["decision"]]}
        always = {"token": uuid4().hex, "hold_calls": True, "window": {"format": "openai"}}
        if request.get("approval") == "stated":
            always["needs_approval"] = ["pay"]
        if request.get("reads"):
            always["settings"] = {"tools": [READING_WORK]}
        if "worker" in request:
            always["recovery"] = {"app": request["worker"]}
        if request.get("takes_over"):
            claim = {"app": request["worker"], "wait_s": 20}
            (offer,) = http.post(f"{store_url}/v1/takeovers", json=claim).json()["takeovers"]
            body = {"question": offer["question_seq"], "takeover": True}
        body |= {"retry": True}
        turn: Json = {"state": "waiting"}
        while "token" not in turn and turn["state"] in ("waiting", "running"):
            response = http.post(url + "?create=true", json=body | always)
            if response.is_error:
                return {"status": response.status_code}
            turn = response.json()
            body = {"question": turn["question_seq"], "wait_s": 5}
        if "token" in turn:
            turn = write(request, turn, Model(http, model_url, request))
        has_answer = turn["state"] not in ("failed", "abandoned") or "token" not in turn
        ending = None if turn["state"] == "paused" else turn["state"]
        return {"ending": ending, "answer": turn.get("answer", "") * has_answer}

    def write(request: Json, turn: Json, model: Model) -> Json:
        chat, steps_left = request["chat"], request.get("steps_max", 9)
        judged = () if "approval" in request else ("pay",)
        url = f"{store_url}/v1/contexts/{chat}/turns/{turn['token']}"
        shown: list[str] = []

        def show(text: str) -> None:
            body = {"turns": [{"context_id": chat, "token": turn["token"], "text": text}]}
            (status,) = http.post(f"{store_url}/v1/live", json=body).json()["turns"]
            if status["state"] != "running":
                raise InterruptedError(status["state"])
            shown.append(text)

        def send(**body: Any) -> Json:
            response = http.post(f"{url}/messages", json={"window": {"format": "openai"}, **body})
            if response.status_code == 409:
                raise InterruptedError(response.json()["details"]["state"])
            shown.clear()
            return dict(response.raise_for_status().json())

        try:
            while turn["state"] == "running":
                calls = turn.get("calls", [])
                undecided = [
                    at["id"] for at in calls if at["name"] in judged and not at["approved"]
                ]
                if not (calls or steps_left):
                    turn = send(ending="step_limit")
                elif not calls:
                    steps_left -= 1
                    (choice,) = model.ask(turn["window"]["messages"], show)["choices"]
                    turn = send(messages=[choice["message"]], finish_reason=choice["finish_reason"])
                elif calls[0]["id"] in undecided:
                    turn = send(pause=undecided)
                else:
                    send(start=[calls[0]["id"]])
                    turn = send(messages=[model.run_tool(calls[0]["id"], calls[0]["arguments"])])
        except InterruptedError as ended:
            http.post(f"{url}/messages", json={"ending": "stopped"})
            return {"state": str(ended), "answer": "".join(shown)}
        except httpx.HTTPError:
            return send(ending="failed") | {"answer": ""}
        return turn

    with httpx.Client(timeout=60, verify=False) as http:
        yield answer


@contextmanager
def node_app(way: str, store_url: str, model_url: str) -> Iterator[App]:
    """Runs app.mjs, which uses the TypeScript client's `Turn` or its `respond`."""
    if missing := build_client():
        skip_outside_ci(missing)
    command = "node", Path(__file__).with_name("app.mjs"), way, store_url, model_url
    with (
        subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process,
        httpx.Client(timeout=120, verify=False) as http,
    ):
        try:
            assert process.stdout is not None
            url = f"http://127.0.0.1:{int(process.stdout.readline())}"
            yield lambda request: dict(http.post(url, json=request).json())
        finally:
            process.kill()


APPS = {
    "http": http_app,
    "python": python_app,
    "python-respond": respond_app,
    "typescript": partial(node_app, "turn"),
    "respond": partial(node_app, "respond"),
}
