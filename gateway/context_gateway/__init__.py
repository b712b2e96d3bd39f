"""An OpenAI-compatible gateway that fits each chat into the context window of the model behind it.

    contextstore gateway --upstream http://127.0.0.1:8080/v1

The model server only needs to support Chat Completions. If a request contains its whole history,
the gateway fits it with the library. If a request continues a stored response, the history comes
from the store, where responses that continue each other form one context.

The gateway itself keeps only caches. It accesses the store through the Python client, with the
caller's API key. docs/design/answers.md explains the design.

Each folder uses only those after it:

- `server` is the command that starts a gateway.
- `routes` serves both APIs over HTTP, and passes other routes for inference through unchanged.
- `handlers` takes one Chat Completions request, or one Responses request, to its answer.
- `fitting` chooses a budget within the model's limits, and builds the window.
- `upstream` calls the model server.
- `recording` finds and stores chats. Its docstring defines the terms used in this package.
- `base` has the settings, the metrics and admission control.
- `protocol` parses requests and builds stream events, without I/O.
"""
