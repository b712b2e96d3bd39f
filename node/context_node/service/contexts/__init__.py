"""Handles changes to a context other than appends, such as new settings, compaction and pinned
messages."""
