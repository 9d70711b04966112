"""A machine with an offered folder and a target, with the real worker, sandbox and restic, but without a cluster."""

import os
from contextlib import closing
from functools import partial
from pathlib import Path
from types import SimpleNamespace

from formation.backup.folders.choice import INCLUDED
from formation.backup.folders.files import recorded_files
from formation.backup.folders.messages import FolderTask
from formation.backup.target.history import BackupName
from formation.backup.target.location import Access
from formation.backup.target.record import AppBackup, WriterKey, encode_record, folder_password
from formation.backup.target.storage import Directory, read_marker
from formation.core.app import AppRecord, AppRelease, ServiceRelease
from formation.core.share import NODE_ID_LABEL, ShareSpec, folder_share_name
from formation.core.spec import VmSpec
from formation.node.features.backups.folders.peers import run_task
from formation.node.features.backups.folders.saving import save_folders
from formation.node.features.backups.folders.serving import FileService
from formation.node.features.backups.folders.upkeep import lend_files, prune_folders, repair_folders, verify_folders
from formation.node.features.backups.targets.connection import Connection
from formation.vmm.devices.folders.offers import FolderOffers, Offer
from tests.unit.node.nodes import USER


def contents(root):
    """Return the bytes of each regular file that is not hidden."""
    files = {str(path.relative_to(root)): path for path in root.rglob("*") if not path.is_symlink() and path.is_file()}
    return {name: path.read_bytes() for name, path in files.items() if not name.startswith(".")}


def write(root, files):
    for name, data in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_bytes(data)


def flip(path):
    data = bytearray(path.read_bytes())
    data[len(data) // 2] ^= 1
    path.write_bytes(data)


class Home:
    def __init__(self, root, *, usb="usb"):
        self.photos, self.usb, self.account = root / "photos", root / usb, USER.account_id
        for path in (self.photos, self.usb, root / "data"):
            path.mkdir(exist_ok=True)
        self.storage, self.offers, self._count = Directory(str(self.usb)), FolderOffers(root / "data"), 0
        self.access = Access(location=str(self.usb))
        read_marker(self.storage, may_create=True)
        self.target = SimpleNamespace(id=Path(usb).name, key=WriterKey.derive(USER, "attic"))
        self.local = SimpleNamespace(
            node_id="attic",
            settings=SimpleNamespace(data_dir=root / "data"),
            state=SimpleNamespace(view=SimpleNamespace(value=lambda *_: SimpleNamespace(value=INCLUDED))),
            now_ms=lambda: 1 << 40,
        )

    async def offer(self, *, user=None, is_read_only=False):
        user = os.geteuid() if user is None else user
        await self.offers.add(Offer(path=str(self.photos), account=self.account, is_read_only=is_read_only, user=user))

    def stored(self, kind):
        """Return the repository's files of one kind, the largest first."""
        return sorted(filter(Path.is_file, self.usb.glob(f"folders/*/{kind}/**/*")), key=lambda path: -path.stat().st_size)

    async def back_up(self, app="shop"):
        share = ShareSpec(name=folder_share_name(self.photos), path="/photos", is_read_only=False)
        spec = VmSpec(
            name="web",
            image_name="web",
            vcpus=1,
            memory_mib=128,
            disk_gib=1,
            image="sha256:" + "0" * 64,
            shares=(share,),
            require={NODE_ID_LABEL: "attic"},
        )
        release = AppRelease(number=1, created_ms=1, services=(ServiceRelease(name="web", spec=spec),))
        record = AppRecord(owner=self.account, name=app, releases=(release,))
        with self.connect() as connection:
            folders, warnings = await save_folders(
                self.local, self.offers, connection, self.target, record, release, lambda *_: None
            )
        self.last = AppBackup(app=app, taken_ms=1, release=release, volumes=(), folders=folders, warnings=warnings)
        data, self._count = encode_record(self.last, self.target.key, [USER.public_key]), self._count + 1
        self.storage.write(f"backups/{BackupName(app, self.target.key.writer, self._count, 1, len(data))}", [data])
        return folders[0]

    async def restore(self, saved, action="place", *, operator=None, **options):
        password = folder_password(self.target.key.keyring, saved.repository.name)
        fields = {"account": self.account, "share": saved.share, "path": saved.path, "snapshots": saved.snapshots} | options
        task = FolderTask(action=action, node_id="attic", password=password, **fields)
        with self.connect() as connection:
            files = recorded_files(self.storage, saved.repository)
            service = FileService(connection=connection, files=files, may_write=False, report=lambda *_: None)
            return await run_task(self.local, self.offers, task, service.respond, operator=operator)

    async def verify(self, *saved, share=1.0):
        with self.connect() as connection:
            return await verify_folders(self.local, connection, self.target, saved, share=share)

    async def repair_from(self, other, *saved):
        with other.connect() as theirs:
            await self.repair(partial(lend_files, self.local, theirs, other.target), *saved)

    async def repair(self, donor, *saved):
        with self.connect() as connection:
            await repair_folders(self.local, connection, self.target, saved, donor)

    async def prune(self, *saved, is_urgent=False):
        with self.connect() as connection:
            await prune_folders(self.local, connection, self.target, saved, is_urgent=is_urgent)

    def connect(self):
        return closing(Connection(self.access))
