"""OpenAI's API in front of a server of Chat Completions, with conversations that fit.

    contextstore gateway --upstream http://127.0.0.1:8080/v1

A history that a request carries is fitted by the library. A chain of responses is a context of the
store, and the children of a response are its branches. The gateway keeps only caches. It reaches
the store through the Python client, with the caller's key. docs/design/formats.md has the reasons.

- `protocol` reads requests and writes events, without I/O.
- `chains` finds and stores the messages of a response, and records the chats of other apps.
- `upstream` calls the model, `limits` knows what it takes, and `fitting` makes windows for that.
- `completions` and `response_handler` join these for one request of Chat Completions or of
  Responses.
- `routes` serves both, within the memory that `admission` grants.
"""
