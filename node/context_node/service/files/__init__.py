"""Stores and serves the files attached to messages, such as images and PDFs."""
