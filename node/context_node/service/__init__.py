"""The operations of a node on contexts and policies. Any node takes any of them:

    await service.put_context("chat-1", PutContext(token_budget=8_000))
    appended = await service.append("chat-1", Append([NewMessage("user", parts)]))
    window = await service.window("chat-1", ReadWindow("openai"))

An operation is one method. Its signature is its request and its response, and its decorator says
where it runs (`routing`). `service.Service` has all of them. `appends`, `writes`, `forks` and
`restores` turn requests into commands for the log. `reads`, `windows` and `streams` read what the
log has led to; `history` finds messages in memory, on disk and in the archive.

The caller has validated context ids, policy names and requests (`contexts.api.requests`). An error
that a client can cause is an `ApiError`; `OutcomeUnknown` means that a write may still take effect.
"""
