"""Reads apps, their releases and their workflows from a node."""

from __future__ import annotations

from typing import TYPE_CHECKING

import msgspec

from formation.api.apps import GET_APP, LIST_APPS, LIST_WORKFLOWS, ShownApp
from formation.core.app import AppRecord
from formation.core.errors import NotFoundError, UnavailableError
from formation.core.model.workload.workflow import Workflow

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


def list_workflows(api: Client, owner: str) -> tuple[Workflow, ...]:
    """Return an account's workflows. A node before version 0.4.0 has none."""
    try:
        return msgspec.convert(api.fetch(LIST_WORKFLOWS, query={"owner": owner})["workflows"], tuple[Workflow, ...])
    except NotFoundError:
        return ()
    except msgspec.ValidationError as exc:
        raise _unreadable(api, "a workflow", exc) from exc


def get_workflow(api: Client, owner: str, name: str) -> Workflow | None:
    """Return an account's workflow, or None if it has none of that name."""
    return next((each for each in list_workflows(api, owner) if each.name == name), None)


def _record_of(api: Client, row: ShownApp) -> AppRecord:
    try:
        return msgspec.convert({key: value for key, value in row.items() if key in AppRecord.__struct_fields__}, AppRecord)
    except (msgspec.ValidationError, AttributeError) as exc:
        raise _unreadable(api, "an app", exc) from exc


def _unreadable(api: Client, what: str, cause: Exception) -> UnavailableError:
    return UnavailableError(
        f"{api.host} returned {what} that this client cannot read: {str(cause)[:120]}",
        hint="check that the client and the node run the same version",
    )
