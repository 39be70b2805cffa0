"""Runs a program that is written for one machine, with its GPUs and workers on several hosts."""
