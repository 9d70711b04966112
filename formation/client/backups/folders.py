"""Chooses the host folders that an account backs up, and has nodes work in them. See docs/reference/backups.md."""

from __future__ import annotations

import shlex
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from pathlib import PurePath
from typing import TYPE_CHECKING, TypedDict

import msgspec

from formation.api.accounts import LIST_VALUES
from formation.api.apps import LIST_FOLDERS, LIST_REPLACED_FILES, RUN_FOLDER_TASK, ReplacedFiles
from formation.api.node import LIST_NODES
from formation.backup.folders.choice import INCLUDED, KEY_PREFIX, LEFT_OUT, mounted_folders
from formation.backup.target import entries
from formation.client.backups.jobs import await_line, start_job
from formation.client.intents import Account
from formation.client.node import Client
from formation.client.vm_request import nodes_older_than
from formation.core.app import AppRecord, is_clone, release_in_use
from formation.core.errors import FormationError, NotFoundError
from formation.core.share import folder_share_name, is_folder
from formation.core.spec import VmSpec
from formation.core.spec.mirrors import KIND_KEY_PREFIX, FolderKind, mirror_of, written_host_paths
from formation.core.units import format_size
from formation.releases import Capability

if TYPE_CHECKING:
    from formation.backup.folders.messages import FolderRequest, FolderResult
    from formation.client.backups.files import OnProgress


class AppFolder(TypedDict):
    """A host folder of an app."""

    app: str
    path: str
    share: str
    is_read_only: bool
    is_included: bool
    has_target: bool
    """Whether the account has a backup target that takes folders."""


def folder_choices(api: Client, owner: str) -> dict[str, bool]:
    """Return whether an account backs up each folder, by its share. One that is absent is left out, but not by choice."""
    rows = api.fetch(LIST_VALUES, query={"account": owner, "prefix": KEY_PREFIX, "level": "certified"})
    return {row["key"].removeprefix(KEY_PREFIX): row["text"] == INCLUDED.decode() for row in rows if row["text"]}


def folder_kinds(api: Client, owner: str) -> dict[str, FolderKind]:
    """Return the kind of each of an account's folders that has one, by its share."""
    rows = api.fetch(LIST_VALUES, query={"account": owner, "prefix": KIND_KEY_PREFIX, "level": "certified"})
    return {row["key"].removeprefix(KIND_KEY_PREFIX): kind for row in rows if (kind := FolderKind.parse(row["text"]))}


def state_folders(api: Client, owner: str, specs: Sequence[VmSpec]) -> set[str]:
    """Return the shares of the folders that go back with the volumes of an app with these VMs."""
    if not any(map(mirror_of, specs)):
        return set()
    kinds, choices = folder_kinds(api, owner), folder_choices(api, owner)
    mirrored = written_host_paths(spec for spec in specs if spec.runs_in)
    return {share for share in mirrored if kinds.get(share, FolderKind.LIBRARY).is_state and choices.get(share, True)}


def has_folder_target(api: Client, owner: str) -> bool:
    """Whether an account has a target on a node whose version backs up folders."""
    rows = api.fetch(LIST_VALUES, query={"account": owner, "prefix": entries.KEY_PREFIX, "level": "certified"})
    node_ids = {entries.split_target_key(row["key"])[0] for row in rows if row["text"] is not None}
    return any(
        node["node_id"] in node_ids and not nodes_older_than(Capability.FOLDER_BACKUPS.since, [node])
        for node in api.fetch(LIST_NODES)
    )


def choose_folder(account: Account, share: str, *, is_included: bool) -> None:
    """Add a folder to the account's next backups, or leave it out of them."""
    account.put(KEY_PREFIX + share, INCLUDED if is_included else LEFT_OUT)


def choose_kind(account: Account, share: str, kind: FolderKind) -> None:
    """Record what a folder holds, for all of the account's apps that write to it."""
    account.put(KIND_KEY_PREFIX + share, kind.encode())


def app_folders(api: Client, owner: str, apps: Iterable[AppRecord], *, with_files: bool = False) -> list[AppFolder]:
    """Return the host folders of some of an account's apps. Those that a clone sees are its original's."""
    originals = (app for app in apps if app.releases and not is_clone(app))
    mounted = [
        (app.name, each) for app in originals for each in mounted_folders(release_in_use(app.releases), with_files=with_files)
    ]
    if not mounted:
        return []
    choices, paths, has_target = folder_choices(api, owner), offered_paths(api), has_folder_target(api, owner)
    return [
        AppFolder(
            app=app,
            path=paths.get(each.share, each.path),
            share=each.share,
            is_read_only=each.is_read_only,
            is_included=choices.get(each.share, False),
            has_target=has_target,
        )
        for app, each in mounted
    ]


def replaced_files(api: Client, owner: str, specs: Iterable[VmSpec]) -> list[ReplacedFiles]:
    """Return what restores and undone updates have kept of these VMs' host folders on the connected node."""
    if shares := {share.name for spec in specs for share in spec.shares if is_folder(share)}:
        with suppress(NotFoundError):
            return [row for row in api.fetch(LIST_REPLACED_FILES) if row["account"] == owner and row["share"] in shares]
    return []


def replaced_text(row: ReplacedFiles) -> str:
    """Say that replaced files take space, and how to remove them."""
    size = f"{'' if row['is_size_complete'] else 'over '}{format_size(row['size_bytes'])}"
    command = f"sudo rm -r {shlex.quote(row['path'])}"
    return f"the files that restores and undone updates have replaced take {size}; once you do not need them: {command}"


def run_folder_task(account: Account, request: FolderRequest, on_progress: OnProgress | None = None) -> FolderResult:
    """Have a folder's node do a task."""
    from formation.backup.folders.messages import FOLDER_VERB, FolderResult

    permit = account.permit(FOLDER_VERB, request.task.digest)
    lines = start_job(account.api, RUN_FOLDER_TASK, body=[msgspec.json.encode(request)], permit=permit)
    return msgspec.convert(await_line(lines, "result", on_progress)["result"], FolderResult)


def measure_folder(account: Account, node_id: str, path: PurePath) -> FolderResult | None:
    """Have a folder's node add up its size, for a few seconds. Return None if it cannot."""
    from formation.backup.folders.messages import FolderRequest, FolderTask

    share = folder_share_name(path)
    task = FolderTask(action="measure", node_id=node_id, account=account.account_id, share=share, path=str(path))
    with suppress(FormationError):
        return run_folder_task(account, FolderRequest(task=task))
    return None


def offered_paths(api: Client) -> Mapping[str, str]:
    """Return the paths of the connected node's folders, by share."""
    with suppress(NotFoundError):
        return {row["share"]: row["path"] for row in api.fetch(LIST_FOLDERS)["folders"]}
    return {}
