"""Starts all ranks again in another way, while that loses no work."""
