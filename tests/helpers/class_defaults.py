"""For tests that give a script's method some settings, and mean the class's other defaults."""

from thinwire.methods import load_method
from thinwire.methods._fitting import open_keys


def pinned(method, settings):
    """The settings, with the default of each that a script would add. A name without any setting
    stays as it is, and gets those that suit the training."""
    if not settings or not isinstance(method, str):
        return settings
    kind = load_method(method)
    return {key: getattr(kind, key) for key in open_keys(kind)} | settings
