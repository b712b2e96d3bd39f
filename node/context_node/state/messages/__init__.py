"""Helpers for stored messages that the server needs beyond those in the `context_windows` library.

- `texts` extracts the text of a message, for search and summaries.
- `histories` converts stored messages to the format of an SDK.
- `inline_files` takes base64 files out of requests, and puts them back into responses.
- `file_references` lets clients refer to a stored file by its URL path.
- `dictionary` helps to compress stored messages.
"""
