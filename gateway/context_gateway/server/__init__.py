"""The command `contextstore gateway`, and the files that it reads: certificates and its secret."""
