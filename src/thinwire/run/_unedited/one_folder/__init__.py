"""A rank's side of the one folder that all hosts see. The launcher's is in `hosts/_files`."""
