"""Unequal batches: every rank takes DDP's steps, and the shares of each step follow the speeds."""
