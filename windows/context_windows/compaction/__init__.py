"""Compaction: when a window shrinks, and what leaves it. Pure.

    strategy = parse_strategy("last_n", {"clear_tool_results": True})
    outcome = compact(window, Plan(8_192, 1.0, 0.5, strategy, items_max=10_000))

- `plan` has the trigger and the target, `strategies` and `options` the settings, and `edits` what
  each of them does. `shortening` cuts messages that are too large, and `eviction` removes messages.
  `kept_units` chooses the task and the results that stay.
- `compactors` has the settings of a model or a webhook that writes summaries. The server calls it.
- `history_replay` makes the window of a whole history.
- `explanations` says why a message left the window.
"""
