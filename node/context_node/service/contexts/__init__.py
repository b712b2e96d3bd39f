"""Writes to a context other than appends: settings, compactions, pins, forks and metadata."""
