"""`thinwire launch`: torchrun on every host of a list, started over ssh."""
