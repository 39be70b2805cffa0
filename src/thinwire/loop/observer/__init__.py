"""Sees what a script does, and tells the listeners in their order."""
