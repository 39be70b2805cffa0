"""Federated runs between machines, carried by Flower's SuperLink and SuperNodes."""

__all__ = []
