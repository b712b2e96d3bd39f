"""Answers in progress: their writers' leases, their live text, and their endings.

    await service.leases.acquire_lease("chat-1", "turn-7:worker-a", question_seq)
    await service.appends.append("chat-1", draft)               # about every two seconds
    view = await service.leases.renew_lease("chat-1", "turn-7:worker-a", Renewal(wait_s=6))
    if view.followed:
        await service.live_text.show_piece("chat-1", piece, ...)  # between two saves

Only saves go through Raft. docs/design/answers.md explains the design.
"""
