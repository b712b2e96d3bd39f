"""Tracks answers while an app streams them from a model, and ends them if the app stops or dies.

While it streams, the app does three things:

- It saves the unfinished answer (the *draft*) every few seconds.
- It renews a *lease*, to show that it is still alive.
- If someone is watching the chat, it also sends new text between saves (*live text*).

Only the saves go through Raft. See docs/design/answers.md.
"""
