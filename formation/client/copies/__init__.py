"""Reads backup sets from the API as typed records."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING

import msgspec

from formation.api.backups import GET_BACKUPS, LIST_BACKUPS, ShownBackups
from formation.client.copies.lookup import stored_id
from formation.core.errors import UnavailableError
from formation.core.model.copies import BackupSet, Point

if TYPE_CHECKING:
    from formation.client.node import Client


def get_set(client: Client, set_id: str) -> BackupSet:
    """Fetch a set by its id, which for a VM's set is the VM's id. Raises NotFoundError if there is none."""
    return set_of(client.fetch(GET_BACKUPS, set_id))


def list_sets(client: Client) -> list[BackupSet]:
    """Fetch the stored sets of all accounts."""
    return [set_of(record) for record in client.fetch(LIST_BACKUPS) if "app_vm" not in record]


def set_of(record: ShownBackups) -> BackupSet:
    """Convert an API record, without the fields that the node adds for display."""
    try:
        points = [_only_fields(point, Point) for point in record["points"]]
        return msgspec.convert(_only_fields(record, BackupSet) | {"set_id": stored_id(record), "points": points}, BackupSet)
    except (msgspec.ValidationError, KeyError, TypeError) as exc:
        raise UnavailableError(
            f"the node sent an invalid record of backups: {exc}", hint="check that the client and the node run the same version"
        ) from exc


def _only_fields(record: Mapping[str, object], struct: type[msgspec.Struct]) -> dict[str, object]:
    return {name: record[name] for name in struct.__struct_fields__ if name in record}
