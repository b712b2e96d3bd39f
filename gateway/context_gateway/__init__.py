"""An OpenAI-compatible gateway that fits each chat into the context window of the model behind it.

    contextstore gateway --upstream http://127.0.0.1:8080/v1

The model server only needs to support Chat Completions. If a request contains its whole history,
the gateway fits it with the library. If a request continues a stored response, the history comes
from the store, where responses that continue each other form one context.

The gateway itself keeps only caches. It accesses the store through the Python client, with the
caller's API key. docs/design/formats.md explains the design.

- `protocol` parses requests and builds stream events, without I/O.
- `chains` finds and stores chats. Its docstring defines the terms used in this package.
- `upstream` calls the model server, `limits` tracks each model's input limits, `request_fitter`
  chooses a budget within them, and `fitting` builds the window.
- `completions` handles one Chat Completions request, and `response_handler` one Responses request.
- `routes` serves both APIs over HTTP, within the memory that `admission` grants. It passes other
  routes for inference through unchanged.
"""
