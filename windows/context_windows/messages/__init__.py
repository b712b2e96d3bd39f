"""Reads the parts of stored messages, in the shapes of all SDKs. Pure.

    parts.part_kind({"type": "tool_use", "id": "a", "name": "search"})    # CALL

`parts` classifies a part and reads its content, with `media` for files and `outputs` for results.
`cuts` and `compression` make a part smaller for a window, and `binary` finds what is no text for
the counter. The other modules find files in a message, and replace them by stubs.

A new type of part belongs here, and in the dialect of `formats` that writes it.
"""
