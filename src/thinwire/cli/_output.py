"""Output files."""

from thinwire._base.files import check_file, write_file

__all__ = ["check_file", "write_file"]
