"""Compaction: when a window shrinks, and what leaves it. Pure.

    strategy = parse_strategy("last_n", {"clear_tool_results": True})
    outcome = compact(window, Plan(8_192, 1.0, 0.5, strategy, items_max=10_000))

- `plan` has the trigger, the target and eviction, `strategies` and `options` the settings, and
  `edits` what each of them does. `shortening` cuts messages that are too large. `kept_units`
  chooses the task and the results that stay.
- `selection` chooses the range for a model or a webhook. `compactors` has their settings and their
  runs. The server makes the calls.
- `replay` makes the window of a whole history, and `trials` compares policies with it. `fitting`
  gives a stored window another plan.
- `explanations` says why a message left the window.
"""
