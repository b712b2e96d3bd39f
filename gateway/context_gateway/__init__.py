"""OpenAI's Responses API in front of a server of Chat Completions, with conversations that fit.

    contextstore gateway --upstream http://127.0.0.1:8080/v1

The gateway keeps no state. A chain of responses is a context of the store, and the children of a
response are its branches. It reaches the store only through the Python client, with the caller's
key. docs/design/formats.md gives the reasons.

- `protocol` reads requests and writes events, without I/O.
- `chains` finds and stores the messages of a response. `upstream` calls the model.
- `turns` joins the two for one response, and `routes` serves it.
"""
