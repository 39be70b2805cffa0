"""Foundations: files, the terminal, processes and tensors."""
