"""Makes text from other accounts, nodes and guests inert, so that it cannot control the user's terminal.

Commands write through `Printer`, which applies `printable`, or through `DataWriter`. Only `vm console`, `vm exec -t` and
`vm ssh` hand the terminal to a guest.
"""

from __future__ import annotations

import codecs
import re
import sys
from typing import TextIO

NON_ASCII_CONTROLS = r"\x7f-\x9f\u061c\u200b-\u200f\u2028-\u202e\u2066-\u2069\ud800-\udfff\ufeff"
"""A regular expression set: DEL, the C1 controls, invisible and text direction characters, and lone surrogates."""

_UNPRINTABLE = re.compile(rf"[\x00-\x1f{NON_ASCII_CONTROLS}]")
_UNPRINTABLE_IN_LINES = re.compile(rf"[\x00-\x08\x0b-\x1f{NON_ASCII_CONTROLS}]")
# Complete sequences, such as colours in a log, are dropped because their remains would clutter the text. These are the control
# sequences and control strings of ECMA-48, and all other escape sequences of ECMA-35. The dashboard's text.js has the same.
_SEQUENCE = re.compile(r"\x1b(?:\[[0-?]*[ -/]*[@-~]|[\]PX^_][^\x07\x1b\n]*(?:\x07|\x1b\\)|(?![\[\]PX^_])[ -/]*[0-~])")
_LINE_END = re.compile(r"\r+\n?")


def printable(text: str) -> str:
    """Replace control characters, including line ends."""
    return _UNPRINTABLE.sub("\ufffd", text)


def printable_lines(text: str) -> str:
    """Replace control characters other than line feeds and tabs."""
    return _UNPRINTABLE_IN_LINES.sub("\ufffd", text)


def without_sequences(text: str) -> str:
    """Drop colours and other complete escape sequences. The rest still has to be made `printable`."""
    return _SEQUENCE.sub("", text)


class DataWriter:
    """Writes a stream of bytes: unchanged to a pipe or file, and as inert text to a terminal.

    Args:
      stream: stdout by default.
      is_raw: the user asked to connect the terminal to a guest.
    """

    def __init__(self, stream: TextIO | None = None, *, is_raw: bool = False) -> None:
        self._stream = stream or sys.stdout
        self.is_terminal = self._stream.isatty() and not is_raw
        self._decoder = codecs.getincrementaldecoder("utf-8")("replace")
        self._last = "\n"

    def write(self, data: bytes) -> None:
        """Write and flush the next piece, which may end in the middle of a character or line end."""
        if not self.is_terminal:
            self._stream.buffer.write(data)
            self._stream.buffer.flush()
            return
        text = self._last + _SEQUENCE.sub("", self._decoder.decode(data))
        self._last = text[-1]
        # A carriage return could overwrite a line, so it starts a new one. The first character is already written.
        self._stream.write(printable_lines(_LINE_END.sub("\n", text)[1:]))
        self._stream.flush()

    def end_line(self) -> None:
        """Keep the shell's prompt off an unfinished last line."""
        if self.is_terminal and self._last not in "\r\n":
            self.write(b"\n")
