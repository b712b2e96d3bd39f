"""Guesses the relations that data from before feature level 7 has no record of."""
