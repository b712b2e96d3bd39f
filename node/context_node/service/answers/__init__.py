"""Tracks answers while an app streams them from a model, and ends them if the app stops or dies.

While it streams, the app does three things:

- It saves the unfinished answer (the *draft*) every few seconds.
- It renews a *lease*, to show that it is still alive.
- If someone is watching the chat, it also sends new text between saves (*live text*).

For example:

    lease_id = "turn-7:worker-a"
    await service.leases.acquire_lease("chat-1", lease_id, question_seq)
    await service.appends.append("chat-1", draft)  # about every two seconds
    view = await service.leases.renew_lease("chat-1", lease_id, Renewal(wait_s=6))
    if view.followed:
        await service.live_text.show_piece("chat-1", piece, ...)  # between saves

Only the saves go through Raft. See docs/design/answers.md.
"""
