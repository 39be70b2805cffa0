"""`method="auto"`: measures a loop and its links, chooses a method, and chooses again."""
