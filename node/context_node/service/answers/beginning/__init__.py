"""Begins a turn: for a new question, a retry, a regeneration, a decision or a takeover."""
