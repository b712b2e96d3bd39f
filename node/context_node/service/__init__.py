"""The operations on contexts and policies. Each can be called on any node:

    await service.writes.put_context("chat-1", PutContext(token_budget=8_000))
    appended = await service.appends.append("chat-1", Append([NewMessage("user", parts)]))
    window = await service.windows.window("chat-1", ReadWindow("openai"))

Operations are methods, grouped into classes that are attributes of `service.Service`. A method's
decorator says on which node it runs (`routing`). `appends`, `contexts`, `privacy` and `transfer`
turn requests into commands for the Raft log. `reads`, `windows`, `search` and `streams` read the
resulting state. All build on `routing`, `lookups`, `history` and `preparation`.

The caller must validate context ids, policy names and requests (`state.api.requests`). An error
that a client can cause is an `ApiError`; `OutcomeUnknown` means that a write may still take effect.
"""
