"""Shortens windows in the background by calling a *compactor*: a summarizing model or a webhook.

    compactors = Compactors(node.runs, compact, with_files, options, now_ms=…, jitter=…)
    await compactors.run()  # until cancelled

A shard's leader makes these calls, and appends never wait for them. If a window exceeds its budget
before the summary arrives, it drops old messages instead.

- `scheduler`: finds the windows that must shrink, and chooses the messages to replace.
- `runner`: starts each attempt (a *run*), stores its result, and handles failures.
- `replacements`: makes the request to the model or webhook, and validates the response.

The deterministic logic that every replica applies is in `context_windows.compaction`.
"""
