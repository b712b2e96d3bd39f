"""The operations of a node on contexts and policies. Any node takes any of them:

    await service.writes.put_context("chat-1", PutContext(token_budget=8_000))
    appended = await service.appends.append("chat-1", Append([NewMessage("user", parts)]))
    window = await service.windows.window("chat-1", ReadWindow("openai"))

An operation is one method of a group, and `service.Service` has an attribute for each group. The
method's signature is its request and its response, and its decorator says where it runs
(`routing`). `appends`, `contexts`, `privacy` and `transfer` turn requests into commands for
the log. `reads`, `windows`, `search` and `streams` read what the log has led to. All build on the
modules `routing`, `lookups`, `history` and `preparation`.

The caller has validated context ids, policy names and requests (`contexts.api.requests`). An error
that a client can cause is an `ApiError`; `OutcomeUnknown` means that a write may still take effect.
"""
