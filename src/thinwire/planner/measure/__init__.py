"""Measuring real machines and links.

`survey` takes all measurements. `doctor` runs a short one and reports faults; `probe` runs a full
one and fits a cluster file to it.
"""
