"""What the overview says about the backups of an app."""

from __future__ import annotations

from contextlib import suppress

from formation.api.apps import DataPlace
from formation.api.overview import Finding
from formation.apps.status.protection import Circumstances, data_places
from formation.backup.folders.choice import INCLUDED, KEY_PREFIX, include_command, mounted_folders
from formation.core.app import AppRecord, is_clone, release_in_use
from formation.core.errors import NotFoundError
from formation.core.spec.mirrors import KIND_KEY_PREFIX, FolderKind
from formation.node.features.backups.folders.peers import is_included
from formation.node.features.backups.folders.saving import known_path
from formation.node.features.backups.targets.service import BackupTargets
from formation.node.features.backups.targets.settings import AppResult, problem_of
from formation.node.queries.local import LocalNode
from formation.node.queries.overview import (
    NO_BACKUP,
    TargetPlaces,
    age_text,
)
from formation.vmm.devices.folders.offers import FolderOffers


class BackupOverview:
    """Reads this node's targets and folders, and the replicated state."""

    def __init__(self, local: LocalNode, host_folders: FolderOffers | None, targets: BackupTargets) -> None:
        self._local = local
        self._host_folders = host_folders
        self._targets = targets

    def locations(self, account: str) -> TargetPlaces:
        """Return an account's targets on all nodes."""
        return self._targets.locations(account)

    def finding(self, app: AppRecord, targets: TargetPlaces, now_ms: int) -> Finding:
        """Describe an app's newest backup, and name the folders that it leaves out."""
        return self._with_left_out(app, self._backup(app, targets, now_ms))

    def data_places(self, app: AppRecord, targets: TargetPlaces) -> list[DataPlace]:
        """Return the places in which an app keeps data, each with the promises that hold for it."""
        if not app.releases or is_clone(app):
            return []
        view, release = self._local.state.view, release_in_use(app.releases)
        folders = mounted_folders(release, with_files=True)

        def values(prefix: str) -> dict[str, bytes]:
            found = {each.share: view.value(app.owner, prefix + each.share) for each in folders}
            return {share: each.value for share, each in found.items() if each is not None and each.value}

        included = {share: value == INCLUDED for share, value in values(KEY_PREFIX).items()}
        kinds = {}
        for share, value in values(KIND_KEY_PREFIX).items():
            if kind := FolderKind.parse(value):
                kinds[share] = kind
        paths = {each.share: known_path(self._host_folders, app.owner, each) for each in folders}
        given = Circumstances(
            has_target=bool(targets), has_other_node=len(view.nodes()) > 1, included=included, kinds=kinds, paths=paths
        )
        return data_places(app.name, release, given)

    def _with_left_out(self, app: AppRecord, backup: Finding) -> Finding:
        local, folders = self._local, mounted_folders(release_in_use(app.releases)) if app.releases else []
        paths = [
            known_path(self._host_folders, app.owner, each) for each in folders if not is_included(local, app.owner, each.share)
        ]
        if not paths or backup == NO_BACKUP:
            return backup
        text = f"{backup['text']}, without {', '.join(paths)}"
        return Finding(tone=backup["tone"], text=text, hint=backup["hint"] or include_command(paths[0]))

    def _backup(self, app: AppRecord, targets: TargetPlaces, now_ms: int) -> Finding:
        """Only the node of a target knows its results."""
        found = [(-2, NO_BACKUP)]
        for node_id, name in targets:
            text = f"unknown here: {name} is on {self._local.node_name(node_id)}"
            found.append((-1, Finding(tone="idle", text=text, hint="formation backup target list")))
            with suppress(NotFoundError):
                target = self._targets.get(app.owner, name)
                done_ms, problem = target.apps.get(app.name, AppResult()).done_ms, problem_of(target, app, now_ms)
                text = f"{age_text(now_ms - done_ms) if done_ms else 'none yet'}, at {name}"
                if problem is None or problem.is_expected:
                    found.append((done_ms, Finding(tone="good" if done_ms else "busy", text=text, hint="")))
                else:
                    found.append((done_ms, Finding(tone="bad", text=f"{text} (failing)", hint=problem.hint)))
        return max(found, key=lambda pair: pair[0])[1]
