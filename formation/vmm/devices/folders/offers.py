"""The host folders that this node offers (`folders.json`).

Rules:
1. An offer is for one account. The cluster learns only a digest of the account and the path, so no reason or error that
reaches a VM's status names the path.
2. An offer is checked when it is made and before each boot, with the rights of the user who made it.
3. A folder is missing while the file system that it was offered on is not mounted, whatever its mount point contains.
"""

from __future__ import annotations

import errno
import os
import shlex
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import TypeVar

import msgspec
import trio

from formation.core.errors import ConflictError, DeniedError, FormationError, HostError, NotFoundError, UsageError
from formation.core.files.formats import encode_file, read_file
from formation.core.files.mounts import mount_of, read_mounts
from formation.core.linux.syscalls import OwnedFd, open_directory, open_real_path, reaching_as
from formation.core.model.workload.container import SHARES_DIRECTORY
from formation.core.share import ShareSpec, access_label, file_share_path, folder_share_name, is_folder, share_label
from formation.vmm.devices.folders import paths
from formation.vmm.devices.folders.hidden import STAGING
from formation.vmm.devices.folders.owners import owners_of
from formation.vmm.devices.folders.replaced import measure_replaced
from formation.vmm.hypervisor.hardware import Owners, Share
from formation.vmm.hypervisor.process.vm_directory import write_durably

# Each offer is a label of 42 bytes. Together they take half of the largest event that a node may send.
OFFER_COUNT_MAX = 192
PATH_SIZE_MAX_BYTES = 1024
# A disk that has to spin up takes less. A file server that is down never responds.
CHECK_DEADLINE_S = 20.0
_FILE_NAME = "folders.json"

_Result = TypeVar("_Result")


class FolderMissingError(HostError):
    """A VM's folder cannot be mounted now."""

    retryable = True


class Offer(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A directory or a single file that one account's VMs may mount."""

    path: str
    account: str
    is_read_only: bool
    user: int
    """The uid of the operator who made the offer."""
    mount_point: str = "/"
    """The mount point of the file system that contained the directory when the offer was made."""
    is_file: bool | msgspec.UnsetType = msgspec.UNSET
    """A directory that takes the place of an offered file is not offered, nor the reverse."""

    @property
    def name(self) -> str:
        """The name by which a VM requests it."""
        return folder_share_name(Path(self.path))


class _OffersFile(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    offers: tuple[Offer, ...]


class FolderOffers:
    """The offers, cached in memory. Raises `UnreadableFileError` if their file exists but cannot be read.

    Args:
      private: the node's own files and directories.
      why_not: explains why this host cannot serve folders, or returns "". It may block.
    """

    def __init__(self, directory: Path, *, private: Sequence[Path] = (), why_not: Callable[[], str] = str) -> None:
        self._path, self._private, self._why_not = directory / _FILE_NAME, (directory, *private), why_not
        stored = read_file(self._path, _OffersFile, fix="restore the file, or remove it to withdraw all host folders")
        self.offers = stored.offers if stored else ()
        self.changed = trio.Event()
        """Set, and replaced, when the offers change."""
        self._lock = trio.Lock()
        self._hung: set[str] = set()
        """The paths with a check that has missed its deadline and is still running."""

    @property
    def labels(self) -> dict[str, str]:
        """The node labels that advertise the offers."""
        return {share_label(each.name, each.account): access_label(is_read_only=each.is_read_only) for each in self.offers}

    def offer_of(self, account: str, share: str) -> Offer | None:
        """Return an account's offer of a folder, whatever access it gives."""
        return next((each for each in self.offers if (each.account, each.name) == (account, share)), None)

    def find(self, account: str, spec: ShareSpec) -> Offer | None:
        """Return the offer that permits an account this mount."""
        offer = self.offer_of(account, spec.name)
        return offer if offer is not None and (spec.is_read_only or not offer.is_read_only) else None

    async def add(self, offer: Offer, *, is_preview: bool = False, may_create: bool = False) -> Owners:
        """Check and store an offer, in place of the account's previous one for that path. Raises `FormationError`."""
        async with self._lock:
            others = tuple(each for each in self.offers if (each.path, each.account) != (offer.path, offer.account))
            if len(others) >= OFFER_COUNT_MAX:
                raise ConflictError(f"this node already offers {len(others)} folders", hint="formation folder withdraw PATH")
            try:
                is_file = await self._check(offer, partial(os.path.isfile, offer.path))
                offer = msgspec.structs.replace(offer, is_file=is_file or msgspec.UNSET)
                check = partial(self._create, is_preview=is_preview) if may_create else self._check_new
                owners, mount_point = await self._check(offer, partial(check, offer))
            except FormationError as exc:
                raise type(exc)(f"cannot offer {offer.path}: {exc.message}", hint=exc.hint) from exc
            if not is_preview:
                await self._store((*others, msgspec.structs.replace(offer, mount_point=str(mount_point))))
        return owners

    async def withdraw(self, path: str, account: str) -> tuple[Offer, ...]:
        """Remove and return a path's offer to an account, or to all if `account` is empty. Raises `FormationError`."""
        async with self._lock:
            found = tuple(each for each in self.offers if each.path == path and account in ("", each.account))
            if not found:
                raise NotFoundError(f"{path} is not offered{account and ' to that account'}", hint="formation folder list")
            await self._store(tuple(each for each in self.offers if each not in found))
        return found

    async def why_missing(self, offer: Offer) -> str:
        """Explain why an offered folder cannot be mounted now; empty if it can."""
        try:
            await self._check(offer, partial(self._check_present, offer))
        except FormationError as exc:
            return exc.message
        return ""

    async def examine(self, offer: Offer) -> tuple[Owners, Path]:
        """Return the rights of an offer, which need not be stored, and its folder's mount point. Raises `FormationError`."""
        return await self._check(offer, partial(self._check_present if offer in self.offers else self._check_new, offer))

    async def create(self, offer: Offer, *, is_preview: bool) -> tuple[Owners, Path]:
        """Create the folder or file that `examine` does not find, with its user's rights. Return the same as that would."""
        return await self._check(offer, partial(self._create, offer, is_preview=is_preview))

    async def replaced_size(self, offer: Offer, directory: Path) -> tuple[int, bool] | None:
        """Return what `measure_replaced` does for an offer's hidden directory; None if its file system does not respond."""
        with suppress(HostError):
            return await self._check(offer, partial(measure_replaced, directory))
        return None

    async def resolve(self, account: str, specs: Iterable[ShareSpec]) -> dict[str, Share]:
        """Return the host folders among a VM's shares, by name. Raises `FolderMissingError`."""
        shares = {}
        for spec in filter(is_folder, specs):
            try:
                if (offer := self.find(account, spec)) is None:
                    raise DeniedError(f"its node does not offer it{'' if spec.is_read_only else ' for writing'}")
                if offer.is_file and spec.path not in (file_share_path(spec.name), f"{SHARES_DIRECTORY}/{spec.name}"):
                    raise UsageError("it is a file", hint="run formation up on its machine, as a user who can see the file")
                owners, _ = await self._check(offer, partial(self._check_usable, offer))
            except FormationError as exc:
                raise FolderMissingError(f"the host folder at {spec.path}: {exc.message}", hint=exc.hint) from exc
            shares[spec.name] = Share(name=spec.name, path=Path(offer.path), is_read_only=spec.is_read_only, owners=owners)
        return shares

    async def _store(self, offers: tuple[Offer, ...]) -> None:
        with trio.CancelScope(shield=True):
            await trio.to_thread.run_sync(write_durably, self._path, encode_file(_OffersFile(offers=offers)))
            self.offers = offers
            self.changed.set()
            self.changed = trio.Event()

    async def _check(self, offer: Offer, check: Callable[[], _Result]) -> _Result:
        def work() -> _Result:
            try:
                return check()
            finally:
                self._hung.discard(offer.path)

        if offer.path not in self._hung:
            try:
                with trio.fail_after(CHECK_DEADLINE_S):
                    return await trio.to_thread.run_sync(work, abandon_on_cancel=True)  # type: ignore[call-arg] # newer than its stubs
            except trio.TooSlowError:
                self._hung.add(offer.path)
        raise HostError("its file system does not respond", hint="check the disk or the file server")

    def _check_new(self, offer: Offer) -> tuple[Owners, Path]:
        path = Path(offer.path)
        is_normal = path.is_absolute() and os.path.normpath(f"/{offer.path.lstrip('/')}") == offer.path
        if not (is_normal and offer.path.isprintable()) or len(offer.path.encode()) > PATH_SIZE_MAX_BYTES:
            raise UsageError("it is not a plain absolute path", hint="write it like /mnt/photos")
        owners, mount_point = self._check_present(offer, names_paths=True)
        if (point := self._unmounted_above(path, mount_point)) and not (offer.is_file or os.listdir(path)):
            raise ConflictError(f"it is empty, and nothing is mounted at {point}", hint=f"mount {point} first")
        return owners, mount_point

    def _unmounted_above(self, path: Path, mount_point: Path) -> Path | None:
        expected = (*paths.planned_mount_points(), *(Path(each.mount_point) for each in self.offers))
        return next((point for point in expected if path.is_relative_to(point) and mount_point in point.parents), None)

    def _create(self, offer: Offer, *, is_preview: bool) -> tuple[Owners, Path]:
        # Any other reason against the path comes before its absence.
        with suppress(NotFoundError):
            return self._check_new(offer)
        path, owners = Path(offer.path), owners_of(offer.user)
        mount_point = mount_of(path, read_mounts()).point
        if point := self._unmounted_above(path, mount_point):
            raise ConflictError(f"nothing is mounted at {point}", hint=f"mount {point} first")
        missing = [each for each in (*reversed(path.parents), path) if not os.path.lexists(each)]
        try:
            for each in missing:
                _open_as(owners, each.parent, is_read_only=False)
                if is_preview:
                    break
                with reaching_as(owners.user, owners.groups), OwnedFd(open_directory(str(each.parent))) as fd:
                    if offer.is_file and each == path:
                        os.close(os.open(each.name, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600, dir_fd=fd))
                    else:
                        os.mkdir(each.name, 0o755, dir_fd=fd)
        except OSError as exc:
            hint = f"run: sudo install -d -o {offer.user} {shlex.quote(str(path.parent if offer.is_file else path))}"
            raise DeniedError(f"it does not exist, and uid {offer.user} cannot create it", hint=hint) from exc
        return owners, mount_point

    def _check_usable(self, offer: Offer) -> tuple[Owners, Path]:
        found, staging = self._check_present(offer), Path(offer.path, STAGING)
        if os.path.lexists(staging) and set(os.listdir(offer.path)) <= {STAGING, "lost+found"}:
            hint = f"repeat formation app restore, or delete {staging} to start with an empty folder"
            raise NotFoundError("its restore has not finished", hint=hint)
        return found

    def _check_present(self, offer: Offer, *, names_paths: bool = False) -> tuple[Owners, Path]:
        """Return the rights that a folder is served with, and the mount point of its file system. Blocks."""
        if why_not := self._why_not():
            raise HostError(why_not, hint="see the requirements in docs/reference/bind-mounts.md")
        if os.geteuid() not in (0, offer.user):
            raise DeniedError("the node runs as another user than the one who offers it", hint="offer it as the node's user")
        try:
            owners = owners_of(offer.user)
        except KeyError as exc:
            raise DeniedError(f"the host has no user with the id {offer.user}", hint="offer it as another user") from exc
        path, failure = Path(offer.path), None
        try:
            # This also triggers an automount.
            _open_as(owners, path, is_read_only=offer.is_read_only, is_file=bool(offer.is_file))
        except OSError as exc:
            failure = _explained(exc, offer)
        mounts, protected = read_mounts(), paths.protected_paths(self._private)
        if offer.mount_point != "/" and all(str(mount.point) != offer.mount_point for mount in mounts):
            raise HostError("its file system is not mounted", hint="mount it, or offer the folder again if it has moved")
        if (other := paths.find_overlap(path, protected, mounts)) is not None:
            what = f"{other}, which" if names_paths else "a path that"
            raise DeniedError(f"it overlaps {what} is {protected[other]}", hint="choose a directory that holds only data")
        if failure is not None:
            raise failure
        return owners, mount_of(path, mounts).point


def _open_as(owners: Owners, path: Path, *, is_read_only: bool, is_file: bool = False) -> None:
    with reaching_as(owners.user, owners.groups), OwnedFd((open_real_path if is_file else open_directory)(str(path))) as fd:
        if is_file and not os.path.isfile(fd):
            raise OSError(errno.EISDIR, "")
        name = path if is_file else "."
        if not os.access(name, os.R_OK if is_file else os.R_OK | os.X_OK, dir_fd=fd, effective_ids=True):
            raise OSError(errno.EACCES, "")
        # A service may have given the directory to one of the user's subordinate ids.
        is_own = any(os.fstat(fd).st_uid - first in range(count) for _, first, count in owners.uid_map)
        if not (is_read_only or is_own or os.access(name, os.W_OK, dir_fd=fd, effective_ids=True)):
            raise OSError(errno.EROFS, "")


def _explained(exc: OSError, offer: Offer) -> FormationError:
    if exc.errno == errno.ENOENT:
        return NotFoundError(
            "it does not exist", hint=f"create the {'file' if offer.is_file else 'directory'}, or mount its disk"
        )
    if exc.errno == errno.ELOOP:
        return UsageError("its path contains a symbolic link", hint="use the real path")
    if exc.errno == errno.ENOTDIR:
        return UsageError("it is not a directory", hint="only directories and regular files can be offered")
    if exc.errno == errno.EISDIR:
        return UsageError("it is no longer a regular file", hint="put the file back, or offer the path again")
    if exc.errno in (errno.EACCES, errno.EROFS):
        verb = "read" if exc.errno == errno.EACCES else "write to"
        hint = "offer it with sudo" if offer.user and not os.geteuid() else "change its permissions, or use it read-only"
        return DeniedError(f"uid {offer.user} cannot {verb} it", hint=hint)
    return HostError(f"it cannot be opened: {os.strerror(exc.errno or 0)}", hint="check the disk or the file server")
