"""Tracks answers while an app streams them from a model, and ends them if the app stops or dies.

The app saves its unfinished answer (the *draft*) every few seconds, and renews a *lease* to show
that it is still alive. If someone is watching the chat, the app also sends the text that arrives
between two saves (the *live text*):

    await service.leases.acquire_lease("chat-1", "turn-7:worker-a", question_seq)
    await service.appends.append("chat-1", draft)               # about every two seconds
    view = await service.leases.renew_lease("chat-1", "turn-7:worker-a", Renewal(wait_s=6))
    if view.followed:
        await service.live_text.show_piece("chat-1", piece, ...)  # between two saves

Only the saves go through Raft. See docs/design/answers.md.
"""
