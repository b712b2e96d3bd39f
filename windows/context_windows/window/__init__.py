"""The window that a model gets: its items, their cost, and how it shrinks."""
