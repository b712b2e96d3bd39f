"""Records each answer of `respond` as an OpenTelemetry span, if the app has set that up.

OpenTelemetry is no dependency. An app that uses it has imported it, so this module is never the
first to do so.

Source: https://opentelemetry.io/docs/specs/semconv/gen-ai/gen-ai-agent-spans/
"""

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING
from urllib.parse import unquote

from contextstore.core.contexts import ContextCalls
from contextstore.core.leases import Lease

if TYPE_CHECKING:
    from opentelemetry.trace import Span

OPERATION = "invoke_agent"


class AnswerSpan:
    """The span of the worker that writes an answer. It never has the text of a message or error."""

    def __init__(self, chat: ContextCalls, lease: Lease) -> None:
        self._chat, self._lease = chat, lease
        self._span: Span | None = None

    def start(self) -> None:
        """Begin the span. It stays the current one for the rest of the answer's task or thread."""
        if "opentelemetry.trace" not in sys.modules:
            return
        from opentelemetry import context, trace

        provider = trace.get_tracer_provider()
        if isinstance(provider, trace.ProxyTracerProvider):  # The app has set none.
            return
        attributes = {
            "gen_ai.operation.name": OPERATION,
            "gen_ai.conversation.id": unquote(self._chat.path.rpartition("/")[2]),
        }
        if model := self._chat.settings.get("model"):
            attributes["gen_ai.request.model"] = model
        span = provider.get_tracer("contextstore").start_span(OPERATION, attributes=attributes)
        context.attach(trace.set_span_in_context(span))
        self._span = span

    def end(self, error: BaseException | None) -> None:
        """End the span, if it is open. `error` has interrupted the answer, or is None."""
        span, self._span = self._span, None
        if span is None:
            return
        from opentelemetry.trace import StatusCode

        ending, has_raised = self._lease.state, isinstance(error, Exception)
        if ending == "running":  # The node has not heard of the end.
            ending = "failed" if has_raised else "abandoned"
        span.set_attribute("contextstore.answer.ending", ending)
        if ending == "failed":
            span.set_attribute("error.type", type(error).__name__ if has_raised else "_OTHER")
            span.set_status(StatusCode.ERROR)
        span.end()


@contextmanager
def untraced() -> Iterator[None]:
    """Keep the tasks and threads that the block starts out of the caller's trace."""
    if "opentelemetry.context" not in sys.modules:
        yield
        return
    from opentelemetry import context

    token = context.attach(context.Context())
    try:
        yield
    finally:
        context.detach(token)
