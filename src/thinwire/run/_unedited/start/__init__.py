"""The start of a training: the ranks get their seeds, and compare their data and checkpoints."""
