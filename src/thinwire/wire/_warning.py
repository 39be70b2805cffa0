"""The wire's warnings, such as that of a long wait, go to `logging` and to the host's log."""

from __future__ import annotations

import logging

from thinwire._base import log

logger = logging.getLogger("thinwire.wire")


def warn(text: str) -> None:
    """Write to both. A handler of `logger` wouldn't do, since a script can turn that off."""
    log.warned(text)
    logger.warning("%s", text, stacklevel=2)
