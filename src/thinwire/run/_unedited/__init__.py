"""A rank of a script that has no line of thinwire: its start, its method and its end.

`rank.py` runs the script, and `_imposed.py` gives it the method. Each folder has a further subject.
"""
