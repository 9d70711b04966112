"""Describes an owner's targets, and the settings in the replicated state, for a backup."""

from __future__ import annotations

from contextlib import suppress

from msgspec.structs import replace

from formation.backup.target import entries
from formation.backup.target.drills import DrillRequest, workflow_name
from formation.backup.target.record import SavedTarget
from formation.core.app import Outcome, is_auxiliary, is_clone
from formation.core.errors import DecodeError
from formation.core.event.packing import unpack
from formation.core.model import activity, recovery, vm_networks
from formation.core.model.images import builds, tag
from formation.core.model.saved_settings import SavedSettings
from formation.core.model.workload import docker_moves
from formation.core.model.workload.clone import clone_prefix
from formation.core.model.workload.workflow import update_name
from formation.core.spec import Desired
from formation.core.units import KIB
from formation.node.features.backups.targets.settings import StoredTarget
from formation.node.queries.local import LocalNode
from formation.node.queries.state import StateQueries

# The record of each app has them.
VALUES_SIZE_MAX_BYTES = 256 * KIB
# These values describe work in progress, or the nodes and images of one cluster. A backup has all others.
UNSAVED_PREFIXES = (
    activity.KEY_PREFIX,
    recovery.KEY_PREFIX,
    entries.KEY_PREFIX,
    docker_moves.MOVE_KEY_PREFIX,
    docker_moves.HANDOVER_KEY_PREFIX,
    tag.KEY_PREFIX,
    tag.LIST_KEY_PREFIX,
    builds.BUILDS_KEY_PREFIX,
)


def saved_target(local: LocalNode, target: StoredTarget, *, has_record: bool) -> SavedTarget:
    """Describe one of this node's targets, with the interval of its drills."""
    drills = local.state.view.workflow(target.account, workflow_name(local.node_id, target.name))
    drill_every_s = 0
    with suppress(DecodeError):
        drill_every_s = 0 if drills is None or drills.is_ended else unpack(drills.request, DrillRequest).every_s
    return SavedTarget(
        name=target.name,
        access=target.access,
        schedule=target.schedule,
        verify_limit_bytes=target.verify_limit_bytes,
        away_s=target.away_s,
        drill_every_s=drill_every_s,
        has_record=has_record,
    )


def add_replicated_settings(local: LocalNode, saved: SavedSettings, account: str, app: str) -> SavedSettings:
    """Add the app's update policy, and the account's apps, names and values."""
    view = local.state.view
    apps = [each for each in view.apps() if each.owner == account and each.releases]
    specs = [vm.spec for vm in view.vms() if vm.owner == account]
    members = [spec for spec in specs if spec.app and spec.app.app == app and not (is_auxiliary(spec) or spec.job)]
    wanted = {spec.app.service for spec in members if spec.app and spec.desired is not Desired.STOPPED}
    update = view.workflow(account, update_name(app))
    claims = StateQueries(local).claims(space="", owner=account)
    saved = replace(
        saved,
        updates=b"" if update is None or update.is_ended or update.is_revoked else update.request,
        stopped=tuple(sorted({spec.app.service for spec in members if spec.app} - wanted)),
        apps=tuple(each.name for each in apps if not is_clone(each) and each.releases[-1].outcome is not Outcome.REMOVED),
        claims={row["id"]: row["note"] for row in claims if row["left_ms"] is None},
        other_vms=tuple(spec.name for spec in specs if spec.app is None),
    )
    unsaved = UNSAVED_PREFIXES + tuple(vm_networks.KEY_PREFIX + clone_prefix(each.name) for each in apps if is_clone(each))
    values = {each.key: each.value for each in view.values(account) if each.value is not None}
    return _with_values(saved, {key: value for key, value in values.items() if not key.startswith(unsaved)})


def _with_values(saved: SavedSettings, values: dict[str, bytes]) -> SavedSettings:
    """The smallest come first, and Formation's own are small. A release has the aliases of its services."""
    kept, devices = {}, []
    size_bytes = omitted_count = 0
    for key, value in sorted(values.items(), key=lambda item: (len(item[1]), item[0])):
        match key.split("/"):
            case ["net", network, "device", name]:
                devices.append(f"{network}/{name}")
            case ["net", _, "alias", _]:
                continue
            case _ if size_bytes + len(key) + len(value) > VALUES_SIZE_MAX_BYTES:
                omitted_count += 1
            case _:
                kept[key] = value
                size_bytes += len(key) + len(value)
    return replace(saved, values=kept, devices=tuple(devices), omitted_count=omitted_count)
