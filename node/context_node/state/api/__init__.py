"""The interface of the state machine for its callers."""
