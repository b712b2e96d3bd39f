"""Shortens windows in the background by calling a *compactor*: a summarizing model or a webhook.

    compactors = Compactors(node.runs, compact, with_files, options, now_ms=…, jitter=…)
    await compactors.run()  # until cancelled

A shard's leader makes these calls, and they never delay an append. If a window exceeds its budget
first, old messages are evicted without waiting for a summary.

One attempt to replace a range of messages is a *run*. `scheduler` finds the windows that must
shrink and reserves the range in the shard's log. `runner` then calls the compactor
(`replacements`). The deterministic part, which every replica applies, is
`context_windows.compaction`.
"""
