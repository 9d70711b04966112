"""Tables, progress and completion for `formation backup`."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING

from formation.api.backups import ShownBackups, ShownPoint
from formation.cli.actions.progress import FRAME_S, Progress
from formation.cli.actions.vm_columns import since_text
from formation.cli.framework.context import Cli
from formation.cli.framework.output import Column
from formation.client.copies.lookup import time_text
from formation.core.own_names import former_vm_title, own_name
from formation.core.units import format_duration, format_size

if TYPE_CHECKING:
    from formation.client.backups.files import OnProgress

# Without a spinner, as in a log, a long transfer prints a line this often.
PLAIN_INTERVAL_S = 10.0


def holders_text(point: ShownPoint) -> str:
    """List a point's holders."""
    names = (f"{name} (unreachable)" if name in point["unreachable"] else name for name in point["holder_names"])
    return ", ".join(names) or "none: lost"


def point_text(backups: ShownBackups, point: ShownPoint) -> str:
    """Describe a point in a sentence."""
    name = f"{point['name']}, " if point["name"] else ""
    return f"point {point['number']} of {set_text(backups)} ({name}taken {since_text(point['taken_ms'])} ago)"


def set_text(backups: ShownBackups) -> str:
    """Name a set so that it is not mistaken for an existing VM of the same name."""
    return own_name(backups["name"]) if backups["state"] == "active" else former_vm_title(backups["name"], backups["state"])


def _newest(backups: ShownBackups) -> ShownPoint | None:
    return next((point for point in reversed(backups["points"]) if point["holders"]), None)


def _expiry_text(backups: ShownBackups) -> str:
    from formation.core.model.copies import VOLUME_HISTORY

    if any(VOLUME_HISTORY in point["kept_by"] for point in backups["points"]):
        return "with its volume's history"
    if not backups["expiry_ms"]:
        return "" if backups["state"] == "active" else "never"
    left = f"in {format_duration(max(0.0, backups['expiry_ms'] / 1000 - time.time()))}"
    return f"{left}, unless named" if any(point["name"] for point in backups["points"]) else left


SET_COLUMNS: tuple[Column[ShownBackups], ...] = (
    Column("VM", lambda row: row["name"]),
    Column("ID", lambda row: row["set_id"], whole=True),
    Column("STATE", lambda row: row["state"]),
    Column("POINTS", lambda row: str(len(row["points"]))),
    Column("AGE", lambda row: since_text(newest["taken_ms"]) if (newest := _newest(row)) else ""),
    Column("SIZE", lambda row: format_size(newest["size_bytes"]) if (newest := _newest(row)) else ""),
    Column("HOLDERS", lambda row: holders_text(newest) if (newest := _newest(row)) else "none"),
    Column("EXPIRES", _expiry_text),
    Column("OWNER", lambda row: row["owner_handle"] or row["owner"], wide=True),
)
POINT_COLUMNS: tuple[Column[ShownPoint], ...] = (
    Column("POINT", lambda row: str(row["number"])),
    Column("NAME", lambda row: row["name"], whole=True),
    Column("TAKEN", lambda row: time_text(row["taken_ms"]), whole=True),
    Column("AGE", lambda row: since_text(row["taken_ms"])),
    Column("SIZE", lambda row: format_size(row["size_bytes"])),
    Column("HOLDERS", holders_text, style=lambda row: "" if row["holders"] else "red"),
    Column("KEPT AS", lambda row: ", ".join(row["kept_by"])),
    Column("VERIFIED", lambda row: "yes" if row["is_verified"] else "no", wide=True),
    Column("IMAGE", lambda row: row["image"][:19], wide=True),
)


@contextmanager
def shown_progress(cli: Cli, done: str) -> Iterator[OnProgress]:
    """Yield a callback that shows a transfer's progress, and report the step `done` after the block."""
    started_s = shown_s = time.monotonic()
    with Progress(cli.out) as progress:

        def show(activity: str, done_bytes: int, total_bytes: int) -> None:
            nonlocal shown_s
            if time.monotonic() - shown_s < (FRAME_S if progress.moves else PLAIN_INTERVAL_S):
                return
            shown_s = time.monotonic()
            text = activity + (f", {format_size(done_bytes)} of {format_size(total_bytes)}" if total_bytes else "")
            if progress.moves:
                progress.tick(f"the backup: {text}", started_s)
            else:
                progress.print_message(text)

        yield show
        progress.step(done, time.monotonic() - started_s)
