"""A script's data loaders: how they are divided, how far they have come, and their checks."""
