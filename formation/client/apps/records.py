"""Reads apps and their releases from a node."""

from __future__ import annotations

from typing import TYPE_CHECKING

import msgspec

from formation.api.apps import GET_APP, LIST_APPS, ShownApp
from formation.core.app import AppRecord
from formation.core.errors import NotFoundError, UnavailableError

if TYPE_CHECKING:
    from formation.client.node import Client


def list_apps(api: Client, owner: str) -> tuple[AppRecord, ...]:
    """Return an account's apps, sorted by name. With an empty `owner`, return those of all accounts."""
    return tuple(_record_of(api, row) for row in api.fetch(LIST_APPS, query={"owner": owner} if owner else None))


def get_app(api: Client, owner: str, name: str) -> AppRecord | None:
    """Return an account's app, or None if it has none of that name."""
    try:
        return _record_of(api, api.fetch(GET_APP, name, query={"owner": owner}))
    except NotFoundError:
        return None


def _record_of(api: Client, row: ShownApp) -> AppRecord:
    try:
        return msgspec.convert({key: value for key, value in row.items() if key in AppRecord.__struct_fields__}, AppRecord)
    except (msgspec.ValidationError, AttributeError) as exc:
        raise UnavailableError(
            f"{api.host} returned an app that this client cannot read: {str(exc)[:120]}",
            hint="check that the client and the node run the same version",
        ) from exc
