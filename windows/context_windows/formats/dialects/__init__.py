"""One module for each SDK's format, which parses its messages and writes its requests.

Every module has the same four functions:

- `parse_message(message)` converts an SDK's message into a role and the parts that are stored.
- `detect_style(message)` returns a short label for how the message was written, such as "list".
- `build_message(message, style)` converts the stored parts back into the SDK's message.
- `build_body(grouped, rules, omitted)` writes a request, and reports every change in `omitted`.

Requests are written incrementally. `build_body` receives only the turns after `grouped.boundary`;
the messages before that boundary are finalized. A dialect that depends on earlier messages saves
what it needs in the boundary, and raises `CrossesBoundary` if it would have to change one of them.
"""
