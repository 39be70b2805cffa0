"""Runs of a task, in thinwire's own loop: compared in simulation, or on real machines."""
