"""What a restore asks about host folders, and when it fetches them."""

from pathlib import PurePosixPath
from types import SimpleNamespace
from unittest.mock import MagicMock

import pytest

from formation.apps.backups import choice, folders
from formation.apps.backups.catalog import Found
from formation.apps.backups.selection import Choice, Wanted
from formation.backup.folders.messages import FolderResult
from formation.backup.target.record import AppBackup, FolderRepository, FolderSnapshot, SavedFolder, WriterKey
from formation.core.app import AppRelease, ServiceRelease
from formation.core.errors import ConflictError
from formation.core.share import NODE_ID_LABEL, ShareSpec, folder_share_name
from formation.core.spec import VmSpec
from tests.unit.node.nodes import USER


class Node:
    def __init__(self):
        self.result, self.staged, self.session = FolderResult(exists=False), [], MagicMock(owner=USER.account_id)
        self.session.api.fetch.return_value = {"may_offer": True, "node_id": "attic"}

    def run(self, _account, request, _on_progress):
        if request.task.action == "stage":
            self.staged.append(request.task.path)
        return self.result

    def plan(self, *mounted, is_point=False, **options):
        shares = tuple(ShareSpec(name=each.share, path=each.path, is_read_only=False) for each in mounted)
        limits = {"vcpus": 1, "memory_mib": 128, "disk_gib": 1, "require": {NODE_ID_LABEL: "attic"}}
        spec = VmSpec(name="web", image_name="web", image="sha256:" + "0" * 64, shares=shares, **limits)
        release = AppRelease(number=1, created_ms=1, services=(ServiceRelease(name="web", spec=spec),))
        backup = AppBackup(app="shop", taken_ms=1, release=release, volumes=(), folders=() if is_point else mounted)
        found = Found(backup=backup, until_ms=1, source="usb", keyring=WriterKey.derive(USER, "attic").keyring)
        observed = SimpleNamespace(node_labels={}, vms={})
        return folders.plan_folder_restore(self.session, found, release.services, observed, **options)


@pytest.fixture
def node(monkeypatch):
    node = Node()
    monkeypatch.setattr(folders, "run_folder_task", node.run)
    return node


def saved(path, *, error="", mount_points=()):
    snapshot = FolderSnapshot(id="0" * 64, started_ms=1, ended_ms=1, size_bytes=1, file_count=1, mount_points=mount_points)
    share, repository = folder_share_name(PurePosixPath(path)), FolderRepository(name="0" * 16 + "." + "0" * 16)
    return SavedFolder(path=path, share=share, node_id="attic", repository=repository, snapshots=(snapshot,), error=error)


def test_all_that_is_placed_is_staged_first(node):
    plan = node.plan(saved("/media"), saved("/media/films"), saved("/media/photos", error="it does not exist"))
    folders.stage_folders(node.session, plan, MagicMock())
    assert node.staged == [step.path for step in plan.steps] == ["/media", "/media/photos"]


def test_a_folder_that_staging_has_created_raises_no_new_question_at_the_next_target(node):
    first = node.plan(saved("/media"))
    node.result = FolderResult(missing_count=1)
    assert node.plan(saved("/media"), created=first.created).questions == first.questions


def test_an_unmounted_inner_disk_needs_a_confirmation(node):
    node.result = FolderResult(mounted=("usb",))
    questions = node.plan(saved("/media", mount_points=("nas", "usb"))).questions
    assert [each.partition(" now")[0] for each in questions if "mounted" in each] == ["nothing is mounted at /media/nas"]


def test_overwriting_needs_a_backup_with_folders(node):
    with pytest.raises(ConflictError, match="has no host folders"):
        node.plan(saved("/media"), is_point=True, mode="overwrite")


def test_overwriting_passes_over_a_newer_point_of_the_cluster(monkeypatch):
    at_target = Found(backup=SimpleNamespace(folders=(saved("/media"),), volumes=()), until_ms=1000, source="usb")
    for name in ("Targets", "Catalog", "ClusterPoints", "Selection"):
        monkeypatch.setattr(choice, name, MagicMock())
    choice.ClusterPoints().find.return_value = SimpleNamespace(taken_ms=5000, volumes=())
    choice.Selection().choose.return_value = Choice(at_target)
    finder = choice.Finder(MagicMock(), None, USER)
    assert finder.find(Wanted(until_ms=9000)).found.source is None
    assert finder.find(Wanted(until_ms=9000, needs_folders=True)).found.source == "usb"
