"""Runs turns: one or more questions of a user, and the model's answer to them.

    begun = await service.turns.begin_turn("chat-1", Begin(token, Append([question])), read, 10)
    await service.drafts.report_progress("chat-1", Progress("chat-1", token, "It is"), bytes_max)
    await service.turns.write_turn("chat-1", Write(token, Append([answer])), None, 10)

The *token* names the one worker that may write a turn. The *draft* is the open message that its
model is writing. Streamed text and heartbeats stay in the leader's memory; all else goes through
Raft. See docs/design/answers.md.
"""
