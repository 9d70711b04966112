"""Table columns for what accounts use on nodes."""

from __future__ import annotations

from formation.cli.framework.output import Column, Row
from formation.core.units import GIB, MIB, format_size

_GROUP_NAMES = {"others": "(each unlisted)", "others-total": "(all unlisted)"}


def account_text(row: Row) -> str:
    """Name a row's account by its handle, or else by its id. Labels are not used, because anyone can choose any label."""
    return str(row["handle"] or _GROUP_NAMES.get(row["account"], row["account"]))


def _amount(row: Row, used: str, limit: str, unit_bytes: int = 0) -> str:
    def text(amount: int, unit_bytes: int) -> str:
        return format_size(amount * unit_bytes) if unit_bytes and amount else str(amount)

    allowed = (row["limits"] or {}).get(limit)
    in_use = "-" if row[used] is None else text(row[used], unit_bytes and MIB)
    return in_use if allowed is None else f"{in_use}/{text(allowed, unit_bytes)}"


def _access(row: Row) -> str:
    if row["limits"] is None:
        return "denied"
    return "listed" if row["is_listed"] else "unlisted"


ACCOUNT_COLUMN = Column("ACCOUNT", account_text, whole=True)
NODE_COLUMN = Column("NODE", lambda row: str(row["node"]))
AMOUNT_COLUMNS = (
    Column("VMS", lambda row: "-" if row["vms"] is None else str(row["vms"])),
    Column("CPUS", lambda row: _amount(row, "vcpus", "vcpus")),
    Column("MEMORY", lambda row: _amount(row, "memory_mib", "memory_mib", MIB)),
    Column("DISK", lambda row: _amount(row, "disk_mib", "disk_gib", GIB)),
    Column("ACCESS", _access),
    Column("OVER LIMIT", lambda row: ", ".join(row["over"]), style=lambda _: "red"),
    Column("ID", lambda row: str(row["account"]), wide=True),
)
