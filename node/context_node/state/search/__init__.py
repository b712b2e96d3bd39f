"""The parts of a search that need no storage: words, scores and snippets.

    found = words.stems(message_text(body))           # what the index has of a message
    wanted = words.query_words("Which trains?")       # ["which", "train"]

`storage/databases/search_index.py` stores the words, and `service/search/searcher.py` runs a
search. docs/design/search.md has the reasons.
"""
