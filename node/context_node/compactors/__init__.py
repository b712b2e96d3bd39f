"""Compactors that run outside the state machine: summaries by a model, webhooks and plugins.

The leader of a shard runs them, off the write path. They never delay an append: above the budget
the state machine evicts, whatever a compactor does.

    compactors = Compactors(node.runs, service.compactions.compact, options, now_ms=…, jitter=…)
    await compactors.run()  # until cancelled

`due` notices the windows that must shrink, and `scheduler` reserves a range of one in the log. Then
`runner` calls the model, the webhook or the plugin, or `leases` gives the range to a user's worker.
The pure part of compaction, which every replica applies, is `contexts.compaction`.
"""
