"""A user's script on the virtual cluster, with one process for each rank."""
