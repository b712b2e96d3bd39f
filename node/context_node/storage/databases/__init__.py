"""The state database of one replica."""
