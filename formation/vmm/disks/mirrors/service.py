"""The mirrors of this node's app VMs."""

from __future__ import annotations

import math
from collections.abc import AsyncIterator, Callable, Collection, Iterator, Mapping
from contextlib import AsyncExitStack, aclosing, asynccontextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from weakref import WeakValueDictionary

import structlog
import trio

from formation.core.errors import FormationError, HostError
from formation.core.files.space import headroom_bytes
from formation.core.ids import NodeId
from formation.core.model.volume import VolumeRecord
from formation.core.spec import VmRecord
from formation.core.spec.mirrors import GUESSED_STATE_SIZE_MAX_BYTES, FolderKind, files_path, mirror_of
from formation.core.units import format_size
from formation.vmm.dependencies import State
from formation.vmm.devices.folders.offers import FolderOffers, Offer
from formation.vmm.disks.mirrors import guest_programs
from formation.vmm.disks.mirrors.connection import GuestLostError, MirrorLink, OpenWorker, open_worker
from formation.vmm.disks.mirrors.folders import Folder, mirrored_folders, paths_in_share
from formation.vmm.disks.mirrors.messages import WHOLE, Job, Kind, Status
from formation.vmm.disks.mirrors.notes import MirrorNotes
from formation.vmm.disks.mirrors.session import Finding, MirrorSession
from formation.vmm.guest.agent import GuestAgent
from formation.vmm.hypervisor.interface import BootedVm

log = structlog.get_logger(__name__)

# The rest of the node's free space is for the volumes, and for a point of the mirror.
ROOM_SHARE = 0.5
# An app VM's stop waits this long for the changes since the last point.
SETTLE_S_MAX = 120.0
# Most starts only read the mirror's statuses, which is not worth reporting a wait.
BRIEF_WAIT_S = 3.0
RETRY_PAUSE_S = 30.0
# Each report is an operation that every node stores.
PROGRESS_EVERY_S = 20.0
# The guest trusts what it knows of a host folder's names and attributes for a second.
GUEST_CACHE_S = 1.1


@dataclass(slots=True, kw_only=True)
class _Preparation:
    """Makes the folders fit for services, once for each boot, each set of folders and each content of the mirror."""

    identity: tuple[int, str, int, int]
    obstacle: str = "its host folders to be compared with their copy"
    ended: trio.Event = field(default_factory=trio.Event)
    retry_at_s: float = 0.0
    needs_boot: bool = False
    """It waits for a disk. This guest would not see that, so its services would write below the mount point."""
    reported_s: float = field(default_factory=trio.current_time)

    def note_progress(self, done_bytes: int) -> None:
        if trio.current_time() - self.reported_s >= PROGRESS_EVERY_S:
            self.reported_s = trio.current_time()
            self.obstacle = f"its host folders to be restored ({format_size(done_bytes)} so far)"


@dataclass(eq=False, repr=False, kw_only=True)
class Mirrors:
    """The methods accept any VM, and do nothing for one without a mirror."""

    node_id: NodeId
    state: State
    offers: FolderOffers | None
    data_dir: Path
    open_worker: OpenWorker = open_worker

    def __post_init__(self) -> None:
        self.notes = MirrorNotes(self.data_dir)
        self._locks = WeakValueDictionary[str, trio.Lock]()
        self._preparations: dict[str, _Preparation] = {}
        self._findings: dict[str, list[Finding]] = {}

    def volume_of(self, record: VmRecord) -> VolumeRecord | None:
        """Return the record of an app VM's mirror."""
        name = mirror_of(record.spec)
        volume = self.state.view.volume(record.owner, name) if name else None
        return volume if volume is not None and volume.vm_id == record.vm_id else None

    def _offer_of(self, account: str, share: str) -> Offer | None:
        """Return this node's offer of a folder."""
        return self.offers.offer_of(account, share) if self.offers else None

    def state_shares(self, vm_id: str) -> set[str]:
        """Return the folders that an undo takes back with a VM's mirror."""
        record = self.state.view.vm(vm_id)
        folders = self._folders(record) if record is not None and mirror_of(record.spec) else ()
        doubtful = {finding.path for finding in self._findings.get(vm_id, ())}
        whole = (folder for folder in folders if folder.kind.is_state and folder.offer.path not in doubtful)
        return {offer.name for folder in whole for offer in (folder.offer, *folder.covered)}

    def findings(self) -> Iterator[tuple[VmRecord, Finding]]:
        """Yield what was wrong at the last update of each mirror."""
        for vm_id, findings in self._findings.items():
            if (record := self.state.view.vm(vm_id)) is not None and mirror_of(record.spec):
                yield from ((record, finding) for finding in findings)

    def is_stale(self, record: VmRecord) -> bool:
        """Whether the mirror of an app VM that does not run may be older than its other volumes."""
        volume = None if record.spec.clone_of else self.volume_of(record)
        if volume is None or not volume.taken_ms:
            return False
        return not (self.notes.has(volume, "settled") or self.notes.has(volume, "restored"))

    @asynccontextmanager
    async def updating(self, record: VmRecord, guest: BootedVm) -> AsyncIterator[MirrorSession]:
        """Provide a session that has caught up with the folders. The block finishes it. Raises `GuestLostError`."""
        volume = self.volume_of(record)
        if volume is None or record.spec.clone_of or not volume.taken_ms:
            yield MirrorSession()
            return
        async with self._session(record, guest, volume) as (session, stack):
            try:
                await self._open_for_update(record, volume, session, stack)
            except GuestLostError:
                raise
            except FormationError as exc:
                session.workers.clear()
                for folder in self._folders(record):
                    session.fail(folder, exc)
            await session.catch_up()
            yield session
            if session.is_open:
                self._findings[record.vm_id] = session.findings

    async def settle(self, record: VmRecord, guest: BootedVm) -> None:
        """Update the mirror of an app VM whose services have stopped, and that is about to stop too."""
        if (volume := self.volume_of(record)) is None or record.spec.clone_of:
            return
        with trio.move_on_after(SETTLE_S_MAX), suppress(FormationError):
            async with self.updating(record, guest) as session:
                await session.finish_unpaused()
            await self.notes.note(volume, "settled")

    async def note_boot(self, record: VmRecord) -> None:
        """Call this before a VM boots. Raises `HostError`."""
        if (volume := self.volume_of(record)) is not None:
            await self.notes.forget(volume, "settled")

    def is_prepared(self, record: VmRecord, guest: BootedVm) -> bool:
        """Whether `obstacle` has found none for this boot and this content of the mirror."""
        volume, preparation = self.volume_of(record), self._preparations.get(record.vm_id)
        if volume is None or preparation is None:
            return False
        return preparation.identity == _identity(record, guest, volume) and not preparation.obstacle

    def is_being_restored(self, record: VmRecord) -> bool:
        """Whether an app VM is about to get a mirror that must be written back."""
        volume = self.volume_of(record)
        return volume is not None and self.notes.is_other_content(volume)

    async def obstacle(self, record: VmRecord, guest: BootedVm, spawn: Callable[..., None]) -> str:
        """Return what a container with host folders must wait for; empty if nothing. The guest has mounted the mirror."""
        if (volume := self.volume_of(record)) is None:
            return "the copy of its host folders to be attached"
        identity, preparation = _identity(record, guest, volume), self._preparations.get(record.vm_id)
        has_failed = preparation is not None and preparation.ended.is_set() and bool(preparation.obstacle)
        if (
            preparation is None
            or preparation.identity != identity
            or (has_failed and trio.current_time() >= preparation.retry_at_s)
        ):
            previous, preparation = preparation, _Preparation(identity=identity)
            if previous is not None and previous.identity == identity:
                preparation.obstacle = previous.obstacle
            self._preparations[record.vm_id] = preparation
            spawn("preparation of host folders", self._prepare, record, guest, volume, preparation)
        with trio.move_on_after(BRIEF_WAIT_S):
            await preparation.ended.wait()
        return preparation.obstacle

    async def _prepare(self, record: VmRecord, guest: BootedVm, volume: VolumeRecord, preparation: _Preparation) -> None:
        try:
            await self._forget_others()
            # A start does not wait for an update in progress, which may take minutes.
            async with aclosing(MirrorLink(guest.agent, volume.name, may_write=False)) as link:
                statuses = await link.read_statuses()
            if record.spec.clone_of:
                await self._show_to_clone(record, guest.agent, link.path, statuses)
            else:
                await self._write_back(record, guest, volume, statuses, preparation)
            preparation.obstacle = ""
        except FormationError as exc:
            log.warning("mirror.not_written_back", vm_id=record.vm_id, error=exc.message)
            preparation.obstacle = f"its host folders to be restored: {exc.message}; {exc.hint}"
        finally:
            preparation.retry_at_s = trio.current_time() + (math.inf if preparation.needs_boot else RETRY_PAUSE_S)
            preparation.ended.set()

    async def _write_back(
        self, record: VmRecord, guest: BootedVm, volume: VolumeRecord, statuses: Mapping[str, Status], preparation: _Preparation
    ) -> None:
        newer = [share for share, status in statuses.items() if self._is_newer(volume, status)]
        if folders := [folder for folder in self._folders(record, also=newer) if folder.share in newer]:
            preparation.obstacle = "its host folders to be restored"
            async with self._session(record, guest, volume) as (session, stack):
                for folder in folders:
                    job = await self._job(volume, folder, statuses[folder.share], may_write=True)
                    session.workers[folder] = await stack.enter_async_context(self.open_worker(job))
                    if await session.run(folder, Kind.WRITE_BACK, preparation.note_progress) is None:
                        self._findings[record.vm_id] = session.findings
                        preparation.needs_boot = session.lacks_disk
                        raise _write_back_error(record, lacks_disk=session.lacks_disk)
                    log.info("mirror.written_back", vm_id=record.vm_id, share=folder.share)
                # The next pass would otherwise send each file whole that a service has changed by then.
                await session.finish_unpaused()
                self._findings[record.vm_id] = session.findings
            await trio.sleep(GUEST_CACHE_S)
        await self.notes.forget(volume, "restored")
        for share in record.spec.shares:
            await self.notes.set_kept(record.owner, share.name, is_kept=False)

    async def _show_to_clone(self, record: VmRecord, agent: GuestAgent, mirror: str, statuses: Mapping[str, Status]) -> None:
        offers = [offer for spec in record.spec.shares if (offer := self._offer_of(record.owner, spec.name))]
        # A folder comes before those inside it.
        for offer in sorted(offers, key=lambda offer: offer.path):
            share = offer.name
            status, directory = statuses.get(share, Status()), f"{mirror}/{files_path(share)}"
            if status.is_complete and status.paths == WHOLE and offer.is_file:
                await guest_programs.cover_file(agent, share, directory)
            elif status.is_complete and status.paths == WHOLE:
                await guest_programs.cover(agent, share, directory, status.excluded)
            elif status.is_complete and status.paths and record.spec.is_sealed:
                # Only the seal keeps these copies from reaching the library.
                await guest_programs.copy_over(agent, share, directory, status.paths)

    async def _open_for_update(
        self, record: VmRecord, volume: VolumeRecord, session: MirrorSession, stack: AsyncExitStack
    ) -> None:
        assert session.link is not None
        assert session.agent is not None
        statuses, folders = await session.link.read_statuses(), self._folders(record)
        written = {share.name for share in record.spec.shares if not share.is_read_only}
        if any(self._is_newer(volume, status) for share, status in statuses.items() if share in written):
            session.is_open = False
            return
        for share in statuses.keys() - {folder.share for folder in folders}:
            # A folder that is only withdrawn for now keeps its last copy.
            if share not in written or self._offer_of(record.owner, share) is not None:
                await session.link.remove(share)
        opened = (
            await guest_programs.opened_files(session.agent)
            if any(each.kind is not FolderKind.STATE for each in folders)
            else []
        )
        for folder in folders:
            paths = paths_in_share(self.state, record, folder.share, opened)
            if folder.kind.is_state or paths or folder.share in statuses:
                try:
                    job = await self._job(volume, folder, statuses.get(folder.share, Status()), opened=paths)
                    session.workers[folder] = await stack.enter_async_context(self.open_worker(job))
                except FormationError as exc:
                    session.fail(folder, exc)

    def _is_newer(self, volume: VolumeRecord, status: Status) -> bool:
        """Whether a folder's copy takes precedence over the folder."""
        return self.notes.has(volume, "restored") or status.node_id not in ("", self.node_id)

    async def _job(
        self, volume: VolumeRecord, folder: Folder, status: Status, *, opened: tuple[bytes, ...] = (), may_write: bool = False
    ) -> Job:
        assert self.offers is not None
        owners, _ = await self.offers.examine(folder.offer)
        is_file = bool(folder.offer.is_file)
        cache = self.notes.replaced_base(folder.offer) if is_file and may_write else self.notes.cache_of(volume, folder.share)
        return Job(
            share=folder.share,
            path=folder.offer.path,
            owners=owners,
            node_id=self.node_id,
            cache=str(cache),
            status=status,
            is_state=folder.kind.is_state,
            is_file=is_file,
            guessed_size_max_bytes=GUESSED_STATE_SIZE_MAX_BYTES if folder.kind is FolderKind.GUESSED_STATE else 0,
            excluded=folder.excluded,
            pinned=folder.pinned,
            opened=opened,
            room_bytes=int(min(headroom_bytes(self.data_dir) * ROOM_SHARE, 1 << 62)),
            may_write=may_write,
            keeps_folder=self.notes.is_kept(volume.owner, folder.share),
        )

    def _folders(self, record: VmRecord, *, also: Collection[str] = ()) -> list[Folder]:
        return mirrored_folders(self.state, self.offers.offers if self.offers else (), record, also=also)

    @asynccontextmanager
    async def _session(
        self, record: VmRecord, guest: BootedVm, volume: VolumeRecord
    ) -> AsyncIterator[tuple[MirrorSession, AsyncExitStack]]:
        """Provide the only session of a mirror, and the stack that ends its workers."""
        link = MirrorLink(guest.agent, volume.name, may_write=True)
        async with self._locks.setdefault(record.vm_id, trio.Lock()), aclosing(link), AsyncExitStack() as stack:
            yield MirrorSession(agent=guest.agent, link=link), stack

    async def _forget_others(self) -> None:
        view = self.state.view
        self._preparations = {vm_id: each for vm_id, each in self._preparations.items() if view.vm(vm_id) is not None}
        self._findings = {vm_id: each for vm_id, each in self._findings.items() if view.vm(vm_id) is not None}
        if self.state.status().is_level:
            with suppress(HostError):
                await trio.to_thread.run_sync(self.notes.keep_only, {volume.volume_id for volume in view.volumes()})


def _write_back_error(record: VmRecord, *, lacks_disk: bool) -> HostError:
    """This becomes a status, which every node can read, so it names no file."""
    if lacks_disk:
        hint = f"formation status on its machine names it; mount it, and run formation vm restart {record.spec.name}"
        return HostError("a disk inside one of them is not mounted", hint=hint)
    return HostError("one of them cannot be written", hint="formation status on its machine says why")


def _identity(record: VmRecord, guest: BootedVm, volume: VolumeRecord) -> tuple[int, str, int, int]:
    # A running guest only gains shares.
    return guest.started_ms, volume.volume_id, volume.taken_ms, len(record.spec.shares)
