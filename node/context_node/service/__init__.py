"""The operations on contexts and policies that the HTTP API calls.

    await service.writes.put_context("chat-1", PutContext(token_budget=8_000))
    await service.appends.append("chat-1", Append([NewMessage("user", parts)]))
    window = await service.windows.window("chat-1", ReadWindow("openai"))

You can call an operation on any node. The `routing` module forwards it to the node that must run
it.

The caller must validate context ids, policy names and requests (see `state.api.requests`). Any
error that a client can cause is an `ApiError`. A write that raises `OutcomeUnknown` may still take
effect.
"""
