"""What the model says: an answer in no provider's form, and the script that chooses it."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from formats.validators.rules.steps import Step, merged

Schema = Mapping[str, Any]


@dataclass(frozen=True, slots=True)
class Call:
    name: str
    input: Mapping[str, Any] = field(default_factory=dict)


class Usage(NamedTuple):
    """The tokens of a call. `input` includes `cache_read` and `cache_written`, and `output`
    includes `reasoning`."""

    input: int = 100
    cache_read: int = 0
    cache_written: int = 0
    output: int = 20
    reasoning: int = 10


@dataclass(frozen=True, slots=True)
class Answer:
    """One response of the model, in this order. The server gives calls their ids."""

    thinking: str = ""
    text: str = ""
    calls: Sequence[Call] = ()
    usage: Usage = field(default_factory=Usage)
    """Made up, unless it comes from a `Meter`."""
    is_blocked: bool = False
    """Whether a filter has ended the response. Only its finish reason tells."""
    is_cut: bool = False
    """Whether it has reached the limit on its tokens. Only OpenAI's APIs report that here."""
    fingerprint: str | None = None
    """The `system_fingerprint` of a response of Chat Completions."""


class Request(NamedTuple):
    """An accepted request."""

    format: str
    model: str
    body: dict[str, Any]
    window: dict[str, Any]
    """The fields of the body that a window has, such as `messages` and `system`."""
    steps: Sequence[Step]
    """The same in one shape for all formats."""
    tools: Mapping[str, Schema]
    """The schema of each tool's input by its name."""


class Rejection(Exception):
    """An answerer raises this to respond with an error, although the request is well-formed. With
    the status 200, the error is an event of the stream."""

    def __init__(self, status: int, message: str, **fields: str) -> None:
        self.status, self.message, self.fields = status, message, fields


Answerer = Callable[[Request], Answer]


def tool_loop(step_count: int = 1, call_count: int = 1, thinking: str = "Let me see.") -> Answerer:
    """Answers each question after `step_count` steps with `call_count` calls each.

    The calls take the request's tools by turns. Without tools the answer comes at once.
    """

    def answer(request: Request) -> Answer:
        done = steps_since_question(request.steps)
        if not request.tools or done >= step_count:
            return Answer(thinking, "It is 21 degrees and sunny.")
        tools = list(request.tools.items())
        chosen = [tools[(done + position) % len(tools)] for position in range(call_count)]
        return Answer(thinking, calls=[Call(name, example(schema)) for name, schema in chosen])

    return answer


def steps_since_question(steps: Sequence[Step]) -> int:
    """The number of the model's steps with calls since the last text of a user."""
    count = 0
    for step in merged(steps):
        kinds = {item.kind for item in step.items}
        if step.role == "user" and "text" in kinds:
            count = 0
        count += "call" in kinds
    return count


EXAMPLES: Mapping[str, Any] = {
    "string": "Lisbon",
    "integer": 1,
    "number": 1.5,
    "boolean": True,
    "array": [],
}


def example(schema: Schema) -> Any:
    """A value for a JSON schema: an object has all of its properties."""
    if "enum" in schema:
        return schema["enum"][0]
    kind = str(schema.get("type", "object")).lower()  # Gemini writes types in capitals
    if kind != "object":
        return EXAMPLES[kind]
    return {name: example(each) for name, each in (schema.get("properties") or {}).items()}
