"""Goes on without a lost joiner, or saves the weights when a host is lost or stopped."""
