"""Erases messages and users' data, deletes chats when their retention period ends, and keeps the
audit trail."""
