"""Operations on windows that only a store needs. The library has the windows themselves.

- `stored_items` edits the extents of a stored window, and `tombstones` removes erased messages.
- `spans` checks the range of a rewrite, and `selection` chooses the range for a summary.
- `fitting` fits a stored window to another plan, `limits` tells whether the plan has changed, and
  `trials` tries a policy on a whole conversation.
- `recalled_blocks` writes the quotes that recall adds to a window.
"""
