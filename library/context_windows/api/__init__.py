"""The functions that applications call: a list of messages in, a request out.

A call passes through these modules:

1. `settings` validates the arguments, and `sdk_objects` converts the messages to JSON.
2. `windows` looks up the longest cached prefix of the history, and appends the remaining messages.
3. `request_writer` renders the new messages of the window in the SDK's format.
4. `results` defines what the caller gets back.
"""
