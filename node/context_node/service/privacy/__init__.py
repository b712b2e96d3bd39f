"""Erasing messages and users, retention, and the audit trail."""
