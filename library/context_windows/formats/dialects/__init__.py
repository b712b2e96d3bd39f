"""One module for each SDK's format, which parses its messages and writes its requests.

Every module has the same four functions:

- `parse_message(message)` converts an SDK's message into a role and the parts that are stored.
- `detect_style(message)` returns a short label for how the message was written, such as "list".
- `build_message(message, style)` converts the stored parts back into the SDK's message.
- `build_body(grouped, rules, omitted)` writes a request, and reports every change in `omitted`.

Requests are written incrementally, so `build_body` may receive only the newest turns. It saves what
it needs to know about earlier turns in `grouped.boundary`, and raises `CrossesBoundary` if it would
have to change their output.
"""
