"""Writes to a context other than appends: settings, compactions, pins, branches and metadata."""
