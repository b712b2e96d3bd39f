"""The functions that applications call: a list of messages in, a request out.

A call passes through these files:

1. `settings` checks its arguments, and `sdk_objects` turns its messages into JSON.
2. `windows` finds the longest beginning of the history in the `cache`, and replays the rest.
3. `request_writer` writes the new end of the window in the format of the SDK.
4. `results` is what the caller gets.
"""
