"""A user's view of one chat: what they send, and what their page shows."""

from concurrent.futures import Executor, Future
from dataclasses import dataclass, field
from typing import Any

import httpx

from support.machine.waiting import wait_until
from support.turns.apps import App
from support.turns.puppet import Call, Json, Puppet

CANCELLED = "tool: It was cancelled."
UNKNOWN = "tool: The outcome of this call is unknown. It may or may not have taken effect."


@dataclass
class Chat:
    id: str
    app: App
    puppet: Puppet
    http: httpx.Client
    """Calls the store, below /v1/contexts/."""
    workers: Executor
    sent: list[Future[Json]] = field(default_factory=list)

    def send(self, text: str, stream: bool = True, **options: Any) -> Future[Json]:
        """Send a question to a worker of the app. Its text is its id, unless `id` is given.
        `app` names another instance of the app."""
        message = {"id": options.pop("id", text), "role": "user", "content": text}
        if "metadata" in options:
            message["metadata"] = options.pop("metadata")
        request = {"chat": self.id, "message": message, "stream": stream, **options}
        app = request.pop("app", self.app)
        self.sent.append(self.workers.submit(app, request))
        return self.sent[-1]

    def decide(self, call_id: str, approved: bool, **more: Any) -> Future[Json]:
        """Send a person's decision about a call to a worker of the app."""
        return self.send("", decision={"call_id": call_id, "approved": approved}, **more)

    def send_waiting(self, text: str, **options: Any) -> Future[Json]:
        """Send a question while a turn runs, and return when it is stored."""
        sent = self.send(text, **options)
        wait_until(lambda: f"user: {text}" in self.page(), "the question", every_s=0.01)
        return sent

    def talk(self, text: str, answer: str, **options: Any) -> list[str]:
        """Let a whole turn pass. Returns what the model has read."""
        sent, call = self.send(text, **options), self.model()
        call.finish(answer)
        assert sent.result(60) == {"ending": "completed", "answer": answer}
        return call.window

    def model(self) -> Call:
        return self._next("model")

    def tool(self) -> Call:
        return self._next("tool")

    def _next(self, kind: str) -> Call:
        calls = self.puppet.calls[self.id, kind]

        def is_called() -> bool:
            results = [each.result() for each in self.sent if each.done()]  # It may raise.
            assert len(results) < len(self.sent) or not calls.empty(), f"no call, but {results}"
            return not calls.empty()

        wait_until(is_called, f"a call of the {kind}")
        return calls.get()

    def ask(self, method: str, path: str = "", **body: Any) -> Any:
        response = self.http.request(
            method, self.id + path, json=body if body or method == "PUT" else None
        )
        assert response.is_success, response.text
        return response.json() if response.content else None

    def messages(self, query: str = "") -> list[Json]:
        response = self.http.get(f"{self.id}/messages{query}")
        return [] if response.status_code == 404 else list(response.json()["messages"])

    def page(self) -> list[str]:
        """The active branch, as "ROLE: TEXT", "call", "tool: OUTPUT", and "[ENDING]" for an answer
        that is not completed."""
        lines = []
        for message in self.messages():
            for part in message["parts"]:
                lines += [f"{message['role']}: {part['text']}"] if part.get("text") else []
                lines += ["call"] if part["type"] in ("tool_call", "tool-work", "tool-pay") else []
                if output := part.get("output") or part.get("errorText"):
                    lines.append(f"tool: {output}")
            if (ending := message["metadata"].get("ending", "completed")) != "completed":
                lines.append(f"[{ending}]")
        return lines

    def shown_calls(self) -> list[str]:
        """The calls of the UI messages, each as "tool: OUTPUT" or else as its state."""
        lines = []
        for message in self.ask("GET", "/ui/messages")["messages"]:
            for part in (each for each in message["parts"] if "toolCallId" in each):
                output = part.get("output") or part.get("errorText")
                lines.append(f"tool: {output}" if output else part["state"])
        return lines

    def show(self, call: Call, text: str) -> None:
        """Let the model say something, and return when a follower of the chat has it."""
        headers = {"Accept": "text/event-stream"}
        with self.http.stream("GET", f"{self.id}/stream?cursor=0", headers=headers) as stream:
            call.say(text)
            assert any(text in line for line in stream.iter_lines())
