"""The state machine that runs a method inside a script's loop, with its model and optimizer."""
