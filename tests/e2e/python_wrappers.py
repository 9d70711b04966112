"""Lets 0.1.0 and earlier run on a Python that was built for an old C library. Later releases need none of these wrappers."""

import os
import re
from pathlib import Path

_USE = re.compile(r"\b(os\.pidfd_open|os\.memfd_create|signal\.pidfd_send_signal|socket\.TCP_NOTSENT_LOWAT)\b")
_FIRST_IMPORT = re.compile(r"^(?=import )", re.MULTILINE)
# It goes into each file that needs it, because the guard of a VM runs isolated, without `sitecustomize`.
_WRAPPERS = """
import ctypes, os, signal, socket

def _checked(result):
    if result < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return result

_c_library = ctypes.CDLL(None, use_errno=True)
os.pidfd_open = lambda pid: _checked(_c_library.syscall(434, pid, 0))
os.memfd_create = lambda name: _checked(_c_library.memfd_create(name.encode(), 1))
signal.pidfd_send_signal = lambda fd, number: _checked(_c_library.syscall(424, fd, int(number), None, 0))
socket.TCP_NOTSENT_LOWAT = 25
"""


def add_missing_wrappers(package: Path) -> None:
    if hasattr(os, "pidfd_open"):
        return
    for path in package.rglob("*.py"):
        if _USE.search(text := path.read_text()):
            path.write_text(_FIRST_IMPORT.sub(_WRAPPERS, text, count=1))
