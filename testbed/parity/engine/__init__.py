"""Compares the Engine API with that of Docker's daemon. The modules of the parent directory must be on the path."""
