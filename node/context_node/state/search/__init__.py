"""Text processing for search: splits text into words, scores matches and builds snippets.

    found = words.stems(message_text(body))           # the words to index
    wanted = words.query_words("Which trains?")       # ["which", "train"]

The index is in `storage/databases/search_index.py`, and `service/search/searcher.py` runs searches.
See docs/design/windows.md for the design.
"""
