"""Draws QR codes in a terminal."""

from __future__ import annotations

import io

from formation.cli.framework.output import Printer


def print_qr_code(out: Printer, text: str) -> None:
    """Print a text as a QR code."""
    import segno

    drawn = io.StringIO()
    # Two rows per line and minimal error correction, so that the code fits on a screen.
    segno.make_qr(text, error="l").terminal(drawn, border=2, compact=True)
    out.styled_line(drawn.getvalue().rstrip("\n"))
