"""A rank of a script that has no line of thinwire: its start, its method and its end."""
