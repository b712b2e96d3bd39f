"""Operations on windows that the server needs beyond those in the `context_windows` library.

- `stored_items` edits the compact form in which a window is stored.
- `tombstones` removes erased messages from a window.
- `selection` chooses the messages to summarize, and `spans` checks such a choice.
- `fitting` adapts a window to another budget or policy for a read.
- `limits` detects that the settings have changed since a window was built.
- `trials` simulates a policy on a whole conversation.
- `recalled_blocks` formats older messages that are quoted to help answer a question.
"""
