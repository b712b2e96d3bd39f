"""Builds and proposes the log entries of turns. Every stage of a turn writes through here."""
