"""Compactors that run outside the state machine: summaries by a model, and webhooks.

The leader of a shard runs them, off the write path. They never delay an append: above the budget
the state machine evicts, whatever a compactor does.

    compactors = Compactors(node.runs, compact, with_files, options, now_ms=…, jitter=…)
    await compactors.run()  # until cancelled

`scheduler` notices the windows that must shrink, and reserves a range of one in the log. Then
`runner` asks a model or a webhook (`replacements`).
The pure part of compaction, which every replica applies, is `contexts.compaction`.
"""
