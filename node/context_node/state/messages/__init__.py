"""Operations on messages that only a store needs. The library reads their parts.

- `texts` gives the text of a message, for search and summaries.
- `histories` writes stored messages in the format of an SDK.
- `inline_files` takes the base64 of files out of a request, and writes it into a response.
- `file_references` replaces a file by its path, and a path by its file.
- `dictionary` helps to compress stored messages.
"""
