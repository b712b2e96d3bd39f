"""Gives a turn another window after its model's provider has refused one."""
