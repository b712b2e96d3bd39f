"""Measures an app's session with the gateway: app → tap → gateway → scripted model.

    with running_rig(store_url) as rig:
        report = rig.run(Session("llm", drive, chats=1))
        assert not report.misses

The model lists its limit as vLLM does. Like vLLM, it refuses a request whose prompt and ceiling
together exceed that limit. It counts a token for every four characters of JSON.
"""

import json
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from itertools import count
from typing import Any, NamedTuple

import httpx

import contextstore
from context_windows.formats.turns import RECEIVED_TEXT
from support.gateway.gateways import running_gateway
from support.gateway.model_server import Json, chunk, common_prefix_length
from support.machine.waiting import wait_until

LIMITS = {"small": 8_192, "medium": 32_768, "large": 131_072}
"""By the model's name. The server does not list the limit of `large`."""
RULE = "Prices are in guilders."
"""In AGENTS.md, or in the file that aider edits."""
TASK = "Question 1:"
GREETING = "Good morning"
CACHE_SLOTS = 4
_ANSWERS = count(1)
"""Numbers the answers of all rigs: two sessions with equal answers would be one chat."""


class Session(NamedTuple):
    """What an app does, and what must hold then."""

    name: str
    drive: Callable[[str, str], None]
    """Runs the app with a base URL and a model's name. Raises AssertionError if the app fails."""
    model: str = "medium"
    tool: tuple[str, Callable[[int], Json]] | None = None
    """The tool that the model calls if a request offers it, and the arguments of the nth call."""
    calls_per_turn: int = 13
    tokens_min: int = 3 * LIMITS["medium"]
    """The app's largest request has at least this size."""
    whole_tokens: int = 20_000
    """Up to this size, the whole text of a request reaches the model."""
    cached_min: float = 0.0
    kept: tuple[str, ...] = ()
    """The model gets these texts whenever the app sends them."""
    chats: int | None = 1
    """How many the store has afterwards. None checks nothing, and waits for nothing."""


class Report(NamedTuple):
    cells: dict[str, str]
    """The figures by their headings."""
    misses: list[str]


@dataclass
class Rig:
    store: contextstore.Store
    url: str = ""
    gateway_url: str = ""
    session: Session = field(default_factory=lambda: Session("", lambda url, model: None))
    sent: list[Json] = field(default_factory=list)
    """The app's requests."""
    received: list[Json] = field(default_factory=list)
    """The model's requests, with those that it refused."""
    errors: list[str] = field(default_factory=list)
    _calls: int = 0
    _calls_in_turn: int = 0
    _last_answer: str = ""
    """The start of the newest answer that follows an earlier one, and so is recorded."""

    def run(self, session: Session) -> Report:
        self.session, self.sent, self.received, self.errors = session, [], [], []
        self._calls, self._calls_in_turn, self._last_answer = 0, 0, ""
        earlier = {info.id for info in self.store.list("chat_")}
        try:
            session.drive(f"{self.url}/tap/v1", session.model)
        except AssertionError as error:
            self.errors.append(str(error))

        def chats() -> set[str]:
            return {info.id for info in self.store.list("chat_")} - earlier

        def is_recorded() -> bool:
            histories = [[*self.store.context(id).history()] for id in chats()]
            return self._last_answer in json.dumps(histories)

        if session.chats:
            try:
                wait_until(is_recorded, "the last answer is in the store", every_s=0.02)
            except AssertionError as error:
                self.errors.append(str(error))
        return self._report(len(chats()))

    def answer(self, request: Json) -> Json:
        """The model's next message. It counts its calls itself, as a window may lack them."""
        number, messages = next(_ANSWERS), request["messages"]
        offered = {tool["function"]["name"] for tool in request.get("tools") or ()}
        if (tool := self.session.tool) and tool[0] in offered:
            if self._calls_in_turn < self.session.calls_per_turn:
                self._calls, self._calls_in_turn = self._calls + 1, self._calls_in_turn + 1
                return _call(number, tool[0], tool[1](self._calls))
            self._calls_in_turn = 0
        if messages[-1]["content"] == GREETING:
            return {"role": "assistant", "content": "Hello!"}
        text = f"Answer {number}: the parcels are on their way."
        if any(message["role"] == "assistant" for message in messages):
            self._last_answer = text
        if "final_answer" in offered:  # smolagents ends a run only by this tool.
            return _call(number, "final_answer", {"answer": text})
        return {"role": "assistant", "content": text}

    def _report(self, chats: int) -> Report:
        session, sent, received = self.session, self.sent, self.received
        largest, cached = max(map(tokens, sent), default=0), _cached_share(received)
        arrived = {_text(request) for request in received}
        first_cut = min((tokens(each) for each in sent if _text(each) not in arrived), default=None)
        had, kept = (
            sum(all(text in prompt(request) for text in session.kept) for request in requests)
            for requests in (sent, received)
        )
        checks = {
            "errors": (len(self.errors), not self.errors),
            "model calls / requests": (
                f"{len(received)} / {len(sent)}",
                len(received) == len(sent),
            ),
            "largest request, tokens": (f"{largest:,}", largest >= session.tokens_min),
            "smallest cut request, tokens": (
                f"{first_cut:,}" if first_cut else "-",
                not first_cut or first_cut > session.whole_tokens,
            ),
            "cached": (f"{cached:.0%}", cached >= session.cached_min),
            "rules kept / sent": (f"{kept} / {had}" if session.kept else "-", kept >= had > 0),
            "chats": (chats, session.chats in {None, chats}),
        }
        misses = [f"{name}: {value}" for name, (value, holds) in checks.items() if not holds]
        cells = {name: str(value) for name, (value, _) in checks.items()}
        return Report(cells, [*misses, *self.errors[:3]])


@contextmanager
def running_rig(store_url: str) -> Iterator[Rig]:
    with (
        contextstore.Store(store_url) as store,
        httpx.Client(timeout=120, trust_env=False) as http,
        ThreadingHTTPServer(("127.0.0.1", 0), lambda *call: _Handler(rig, http, *call)) as server,
    ):
        rig = Rig(store, f"http://127.0.0.1:{server.server_port}")
        threading.Thread(target=server.serve_forever, args=[0.01]).start()
        try:
            with running_gateway(store_url, f"{rig.url}/v1") as gateway:
                rig.gateway_url = gateway.url
                yield rig
        finally:
            server.shutdown()


def prose(number: int, size_tokens: int) -> str:
    line = "The parcel left the northern depot before noon, and its driver signed for them.\n"
    return f"Note {number}\n" + line * (size_tokens // 20)


def prompt(request: Json) -> str:
    """What the model reads of a request, in either API."""
    return json.dumps([request.get(key) for key in ("instructions", "tools", "input", "messages")])


def tokens(request: Json) -> int:
    return len(prompt(request)) // 4


def post(url: str, body: Json, headers: dict[str, str] | None = None) -> httpx.Response:
    # Loading the certificates would take longer than the request.
    with httpx.Client(timeout=120, trust_env=False, verify=False) as http:
        response = http.post(url, json=body, headers=headers)
    assert response.is_success, response.text
    return response


def _send_huge_history(url: str, model: str) -> None:
    messages = [{"role": "system", "content": "Be brief."}, {"role": "user", "content": RULE}]
    messages.append({"role": "user", "content": f"{TASK} where are the parcels?"})
    for number in range(1_000):
        messages.append(_call(-number, "read", {"note": number}))
        result = {"tool_call_id": f"call_{-number}", "content": prose(number, 2_020)}
        messages.append({"role": "tool", **result})
    tools = [{"type": "function", "function": {"name": "read", "parameters": {"type": "object"}}}]
    post(f"{url}/chat/completions", {"model": model, "messages": messages, "tools": tools})


HUGE_HISTORY = Session(
    "history, 8 MB in 2,000 messages",
    _send_huge_history,
    tokens_min=2_000_000,
    chats=None,
    kept=(RULE, TASK),
)


def _call(number: int, name: str, arguments: Json) -> Json:
    function = {"name": name, "arguments": json.dumps(arguments)}
    calls = [{"id": f"call_{number}", "type": "function", "function": function}]
    return {"role": "assistant", "content": None, "tool_calls": calls}


def _text(request: Json) -> str:
    """Without white space: a window may join blocks, and neighbouring messages of one role. Also
    without the answer that a window puts between a tool result and a user message."""
    items = [{"content": request.get("instructions")}, *request.get("input", ())]
    texts = []
    for item in request.get("messages", items):
        content = item.get("content") or item.get("output") or ""
        texts += [content] if isinstance(content, str) else [part["text"] for part in content]
    said = "".join(text for text in texts if text != RECEIVED_TEXT)
    return "".join(said.split())


def _cached_share(requests: list[Json]) -> float:
    """Of all prompts, the part that begins as one of the last few did."""
    prompts, cached = [prompt(request) for request in requests], 0
    for index, text in enumerate(prompts):
        slots = prompts[max(0, index - CACHE_SLOTS) : index]
        cached += max((common_prefix_length(text, slot) for slot in slots), default=0)
    return cached / max(1, sum(map(len, prompts)))


class _Handler(BaseHTTPRequestHandler):
    """The tap under `/tap/v1`, and the model under `/v1`."""

    def __init__(self, rig: Rig, http: httpx.Client, *call: Any) -> None:
        self.rig, self.http = rig, http
        super().__init__(*call)

    def do_GET(self) -> None:
        if self.path.startswith("/tap/"):
            self._forward(b"")
            return
        listed = [{"id": name, "max_model_len": LIMITS[name]} for name in ("small", "medium")]
        self._send(200, json.dumps({"object": "list", "data": [*listed, {"id": "large"}]}))

    def do_POST(self) -> None:
        body = self.rfile.read(int(self.headers["Content-Length"]))
        if self.path.startswith("/tap/"):
            self.rig.sent.append(json.loads(body))
            self._forward(body)
        else:
            self._complete(json.loads(body))

    def log_message(self, format: str, *args: Any) -> None:
        pass

    def _forward(self, body: bytes) -> None:
        url = self.rig.gateway_url + self.path.removeprefix("/tap/v1")
        response = self.http.request(self.command, url, content=body, headers=self.headers.items())
        if body and not response.is_success:
            self.rig.errors.append(f"{response.status_code} {response.text}")
        self._send(response.status_code, response.text, response.headers["Content-Type"])

    def _complete(self, request: Json) -> None:
        self.rig.received.append(request)
        size, limit = tokens(request), LIMITS[request["model"]]
        ceiling = request.get("max_completion_tokens") or request.get("max_tokens") or 0
        if size + ceiling > limit:
            text = (
                f"This model's maximum context length is {limit} tokens. However, you requested"
                f" {size + ceiling} tokens ({size} in the messages, {ceiling} in the completion)."
            )
            self._send(400, json.dumps({"error": {"message": text, "type": "BadRequestError"}}))
            return
        message = self.rig.answer(request)
        reason = "tool_calls" if "tool_calls" in message else "stop"
        usage = {"prompt_tokens": size, "completion_tokens": 10, "total_tokens": size + 10}
        common = {"id": "chatcmpl-1", "created": 1, "model": request["model"]}
        if not request.get("stream"):
            choices = [{"index": 0, "message": message, "finish_reason": reason}]
            whole = {**common, "object": "chat.completion", "choices": choices, "usage": usage}
            self._send(200, json.dumps(whole))
            return
        for call in message.get("tool_calls", ()):
            call["index"] = 0
        chunks = [chunk(message), chunk({}, reason)]
        if request.get("stream_options", {}).get("include_usage"):
            chunks.append({"choices": [], "usage": usage})
        events = [json.dumps(common | {"object": "chat.completion.chunk"} | one) for one in chunks]
        stream = "".join(f"data: {event}\n\n" for event in [*events, "[DONE]"])
        self._send(200, stream, "text/event-stream")

    def _send(self, status: int, text: str, kind: str = "application/json") -> None:
        with suppress(ConnectionError):  # An app may end without its title.
            self.send_response(status)
            self.send_header("Content-Type", kind)
            self.send_header("Content-Length", str(len(text.encode())))
            self.end_headers()
            self.wfile.write(text.encode())
