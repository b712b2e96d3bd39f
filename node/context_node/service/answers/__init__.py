"""Tracks answers while a model streams them, and ends those whose writer has stopped or died.

    await service.leases.acquire_lease("chat-1", "turn-7:worker-a", question_seq)
    await service.appends.append("chat-1", draft)               # about every two seconds
    view = await service.leases.renew_lease("chat-1", "turn-7:worker-a", Renewal(wait_s=6))
    if view.followed:
        await service.live_text.show_piece("chat-1", piece, ...)  # between two saves

A draft is a partly saved answer, and live text is what was written since its last save. Only saves
go through Raft. See docs/design/answers.md.
"""
