"""What a loop and its features are built from. Nothing here knows a `Loop`."""
