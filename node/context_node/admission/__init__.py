"""Admission control: shares a node's CPU time and memory fairly among clients, and refuses requests
when the node is overloaded.

A request waits to be admitted, and then pauses about every millisecond to let others run:

    with await admission.admit(("key-1", Lane.WRITES), body_bytes):  # may raise `Overloaded`
        for message in messages:
            await next_slice()
            ...

Raft traffic, health probes and administrative requests are never queued.

- `fair_queue` decides which request runs next.
- `scheduler` suspends and wakes the requests' asyncio tasks.
- `rates` and `storage_limits` enforce the limits of API keys.
- `streams` limits the memory used by event streams.

See docs/design/answers.md for the design.
"""
