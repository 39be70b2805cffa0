"""One model on all ranks: at the start, in evaluations, in files and at the end."""
