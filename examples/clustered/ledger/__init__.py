"""Writes numbers to a clustered program, and checks that it keeps those that it acknowledged."""
