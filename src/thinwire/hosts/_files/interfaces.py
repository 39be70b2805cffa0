"""Telling a program that trains from a GUI, which no joiner may run."""

from __future__ import annotations

import re
import sys
import threading
import traceback

from thinwire.hosts._files.imports import Imports
from thinwire.share._joiner.place import TRAINS

_WITHOUT_FRAMES = {"PyQt5", "PyQt6", "PySide2", "PySide6", "wx", "dearpygui"}
"""Toolkits whose loop of events is compiled, and so doesn't show in a thread's stack."""

INTERFACES = _WITHOUT_FRAMES | {
    *("gradio", "streamlit", "nicegui", "tkinter", "customtkinter", "kivy", "flet"),
    *("ipykernel", "marimo", "flask", "uvicorn", "socketserver", "http"),
}
"""The packages with which a program waits for its user."""

_STARTS = re.compile(
    r"system|popen|startfile|(exec|spawn)[lv]p?e?|posix_spawnp?|create_subprocess_.+"
)


def trains_itself(code: Imports) -> bool:
    """Whether this code calls a training, and has no visible way to be a GUI or start a program."""
    if not code.modules.keys().isdisjoint([*INTERFACES, "subprocess"]):
        return False
    return any(map(TRAINS.fullmatch, code.names)) and not any(map(_STARTS.fullmatch, code.names))


def running_interface() -> str:
    """The package of `INTERFACES` that has called the caller, or has the main thread; or ""."""
    main = threading.main_thread()
    frames = [sys._getframe(1)]  # with this frame, the list would be a cycle
    if threading.current_thread() is not main:
        frames += filter(None, [sys._current_frames().get(main.ident or 0)])
    packages = [
        str(frame.f_globals.get("__name__")).partition(".")[0]
        for innermost in frames
        for frame, _ in traceback.walk_stack(innermost)
    ]
    if threading.current_thread() is not main:
        packages += sorted(_WITHOUT_FRAMES & sys.modules.keys())
    return next((package for package in reversed(packages) if package in INTERFACES), "")


def has_imported_gui() -> bool:
    """Whether this process may yet become a GUI. Libraries import the servers for other reasons."""
    return not sys.modules.keys().isdisjoint(INTERFACES - {"socketserver", "http", "uvicorn"})
