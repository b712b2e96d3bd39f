"""Admission control: shares a node's CPU time and memory fairly among clients, and refuses requests
when the node is overloaded.

    with await admission.admit(("key-1", Lane.WRITES), body_bytes):  # may raise `Overloaded`
        for item in items:
            await next_slice()
            ...

Requests run in time slices of about a millisecond. `fair_queue` decides which request is next, and
`scheduler` makes the others wait. Raft, health probes and administration bypass the queue, so they
wait for one slice at most. `rates` and `storage_limits` enforce the limits of API keys. `streams`
counts the memory of streams. docs/design/requests.md gives the reasons.
"""
