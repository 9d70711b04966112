"""Finds the backup at a target that `formation backup ls|cp` reads."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from pathlib import Path, PurePosixPath
from typing import NamedTuple

from formation.api.node import LIST_NODES
from formation.apps.backups.browse import find_backup, open_backup
from formation.apps.backups.catalog import Catalog, Source
from formation.apps.backups.folder_files import FolderPath, databases_in, folder_at
from formation.apps.backups.listing import target_rows
from formation.apps.backups.readers import DirectReader, NodeReader, Reader
from formation.apps.backups.releases import services_of, volumes_of
from formation.apps.backups.selection import Choice, Wanted
from formation.apps.engine.records import list_apps
from formation.backup.target.rclone import open_storage
from formation.backup.target.record import WriterKey
from formation.backup.target.storage import Storage, read_marker
from formation.cli.backups.choice import BACKUP_COLUMNS, describe_backup
from formation.cli.backups.points import backups_of
from formation.cli.backups.targets import access_of
from formation.cli.framework.context import Cli
from formation.cli.framework.output import Column
from formation.client.backups.guest_files import GuestFiles, locate, mounts_of
from formation.client.copies.lookup import parse_time_ms
from formation.client.intents import now_ms
from formation.client.vm_request import nodes_older_than
from formation.compose.names import find_volume_name
from formation.core.crypto.keys import KeyPair
from formation.core.errors import FormationError, NotFoundError
from formation.core.share import is_folder
from formation.core.spec.containers import mounted_volumes
from formation.releases import Capability


class Place(NamedTuple):
    """A target, and how to read it."""

    reader: Reader
    source: Source
    own_writer: str = ""


@contextmanager
def open_place(cli: Cli, from_: str, credentials: Path | None) -> Iterator[Place]:
    """Provide the target of `--from`. Only a target's name needs a node."""
    if _is_target_name(cli, from_):
        yield _through_node(cli, from_)
        return
    access = access_of(cli, from_, credentials)
    with closing(open_storage(access)) as storage:
        yield Place(DirectReader(storage), access)


def print_backups(cli: Cli, place: Place, key: KeyPair) -> None:
    """List the backups of all apps at a target."""
    rows = []
    for app in sorted({each.name.app for each in place.reader.records(place.source)}):
        records = [each for each in place.reader.records(place.source, app) if each.name.app == app]
        rows += sorted(target_rows(Catalog(records, place.reader.read, key), cli.out.warn), key=lambda row: row["taken_ms"])
    columns = (Column("APP", lambda row: row["app"], whole=True), *(each for each in BACKUP_COLUMNS if each.title != "SOURCE"))
    cli.out.rows(rows, columns, name="at", empty="No backups were found.")


def choose(place: Place, name: str, wanted: Wanted, key: KeyPair) -> Choice:
    """Return the backup at a target that has an app, a VM or a volume."""
    return find_backup(place.reader, place.source, name, wanted, key, lambda found: found.writer == place.own_writer)


def open_choice(
    cli: Cli, stack: ExitStack, place: Place, choice: Choice, name: str, path: str, key: KeyPair, *, is_volume: bool
) -> GuestFiles | FolderPath:
    """Open the volumes of a backup, or the host folder that has the path, until `stack` is closed."""
    found = choice.found
    assert found.keyring is not None
    _announce(cli, choice)
    if not is_volume and (inside := folder_at(found.backup, name, _normalized(path))):
        open_volumes = partial(open_backup, place.reader, found, found.backup.app, key, is_volume=False)
        return FolderPath(
            _storage(cli, stack, place), found.keyring, *inside, databases_in(found.backup, *inside), open_volumes
        )
    return stack.enter_context(open_backup(place.reader, found, name, key, is_volume=is_volume))


def _storage(cli: Cli, stack: ExitStack, place: Place) -> Storage:
    """The client runs restic itself, so it needs its own access to a target of the node."""
    if isinstance(place.reader, DirectReader):
        return place.reader.storage
    location = max(row["location"] for row in backups_of(cli).targets.list() if row["name"] == place.source)
    try:
        storage = stack.enter_context(closing(open_storage(access_of(cli, location, None))))
        read_marker(storage)
    except FormationError as exc:
        hint = f"a host folder is read without the node: give --from {location} on a machine that can read it"
        raise type(exc)(exc.message, hint=hint) from exc
    return storage


def _normalized(path: str) -> PurePosixPath:
    return PurePosixPath(os.path.normpath("/" + path.lstrip("/")))


def _announce(cli: Cli, choice: Choice) -> None:
    """Say which backup is read, and what is doubtful about it."""
    describe_backup(cli, choice.found)
    for finding in (*choice.found.backup.warnings, *choice.notes, *choice.questions):
        cli.out.warn(finding)
    for objection in choice.objections:
        cli.out.warn(f"{objection.message}; {objection.hint}")


def newer_at_targets(
    cli: Cli, name: str, path: str, at: str | None, key: KeyPair, *, than_ms: int
) -> tuple[Place, Choice] | None:
    """Return this node's newest backup of a path in an app's volume, if it is newer than a point of the cluster."""
    app, is_in_point = _app_with(cli, name, _normalized(path))
    wanted = Wanted(until_ms=None if at is None else parse_time_ms(at, now_ms()))
    names_point = at is not None and wanted.until_ms is None
    if names_point or not app:
        return None
    targets = backups_of(cli).targets
    if nodes_older_than(
        Capability.TARGET_BROWSING.since, [row for row in cli.client.fetch(LIST_NODES) if row["node_id"] == targets.node_id]
    ):
        return None
    best, best_ms = None, than_ms if is_in_point else 0
    last_ms = {row["name"]: row["apps"][app]["done_ms"] for row in targets.list() if app in row["apps"]}
    for target in sorted(last_ms, key=last_ms.__getitem__, reverse=True):
        if last_ms[target] <= best_ms:
            break
        try:
            choice = choose(place := _through_node(cli, target), name, wanted, key)
        except NotFoundError:
            continue
        except FormationError as exc:
            cli.out.warn(f"a newer backup may exist, but {exc.message}")
            continue
        if (choice.is_own or choice.found.until_ms == last_ms[target]) and choice.found.until_ms > best_ms:
            best, best_ms = (place, choice), choice.found.until_ms
    return best


def _app_with(cli: Cli, name: str, path: PurePosixPath) -> tuple[str, bool]:
    """Return the app whose volumes have a path, if any, and whether a point of that name would have the path too."""
    for app in list_apps(cli.client, cli.signer().account_id):
        services = services_of(reversed(app.releases))
        specs = [service.spec for service in services]
        volumes = {*app.volumes, *volumes_of(services)}
        if spec := next((each for each in specs if each.name == name), None):
            folders = [share.name for share in spec.shares if is_folder(share)]
            if disk := locate(mounts_of(spec, [*volumes, *folders]), path)[0]:
                return app.name, disk in (*spec.named_volumes, *mounted_volumes(spec))
        if name == app.name or find_volume_name(name, volumes):
            # Only a backup at a target knows the paths of the host folders.
            return app.name, name != app.name
    return "", True


def _is_target_name(cli: Cli, text: str) -> bool:
    if "/" in text or ":" in text:
        return False
    try:
        return any(row["name"] == text for row in backups_of(cli).targets.list())
    except FormationError:
        if os.path.isdir(text):
            return False
        raise


def _through_node(cli: Cli, target: str) -> Place:
    targets = backups_of(cli).targets
    return Place(NodeReader(targets), target, WriterKey.derive(cli.signer().key, targets.node_id).writer)
