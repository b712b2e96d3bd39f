"""The operations on contexts and policies that the HTTP API calls. Each works on any node:

    await service.writes.put_context("chat-1", PutContext(token_budget=8_000))
    appended = await service.appends.append("chat-1", Append([NewMessage("user", parts)]))
    window = await service.windows.window("chat-1", ReadWindow("openai"))

Related operations share a class, and `service.Service` holds one instance of each class. A
decorator from `routing` forwards each call to the node that must run it.

The subpackages `appends`, `contexts`, `privacy` and `transfer` turn requests into commands for the
Raft log. The subpackages `reads`, `windows`, `search` and `streams` read the resulting state.

The caller must validate context ids, policy names and requests (see `state.api.requests`). Any
error that a client can cause is an `ApiError`. After `OutcomeUnknown`, a write may still take
effect.
"""
