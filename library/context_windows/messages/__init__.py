"""Reads the parts of stored messages, in the shapes of all SDKs. The package does no I/O.

A part is one element of a message's content: text, reasoning, a file, a tool call or a tool result.

    parts.part_kind({"type": "tool_use", "id": "a", "name": "search"})    # CALL

`parts` classifies a part and reads its content, using `media` for files and `outputs` for tool
results. `cuts` and `compression` make a part smaller for a window. `binary` finds data that must
not be counted as text. The `file_*` modules handle the short stubs that replace files in stored
messages. `app_marks` has the strings of particular apps.

To support a new type of part, add it here and to the dialect in `formats` that writes it.
"""
