"""Reads the exports of chat apps and data sets as conversations."""
