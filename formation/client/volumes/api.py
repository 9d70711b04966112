"""`cloud.volumes`: the volumes, with the import and export of their files. See docs/reference/volumes.md."""

from __future__ import annotations

import gzip
import os
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import IO, TYPE_CHECKING, Any

from formation.api.apps import LIST_APPS, ShownApp
from formation.api.records import BindMountJson
from formation.client.trees.progress import Meter, OnProgress
from formation.client.volumes import Volume, Volumes
from formation.core.errors import ConflictError, NotFoundError, UsageError
from formation.core.model.workload.copied import DATA_DIRECTORY
from formation.core.own_names import own_name

if TYPE_CHECKING:
    from formation.client.trees.archive import Archive
    from formation.client.trees.channel import Channel
    from formation.client.trees.local import LocalTree
    from formation.client.trees.transfer import Transferred
    from formation.client.volumes.access import Access

_GZIP_SUFFIXES = (".tar.gz", ".tgz")
# Higher levels would be slower than the transfer.
_GZIP_LEVEL = 1


@dataclass(frozen=True, slots=True, kw_only=True)
class Content:
    """What an import or export acts on: a whole volume, or the files of a bind mount in it."""

    volume: Volume
    subpath: str = ""
    is_file: bool = False
    source: str = field(default="", compare=False)
    """The path of the bind mount; empty for a whole volume."""

    @property
    def label(self) -> str:
        """What the owner calls the volume."""
        return self.source or self.volume.name


class VolumesWithFiles(Volumes):
    """The cluster's volumes and their files."""

    def content(self, name: str, *, app: str = "") -> Content:
        """Find a volume's content. With `app`, `name` is the source of one of its bind mounts, such as `./data`.

        Raises:
          NotFoundError: there is no such volume or bind mount.
          UsageError: the volume holds several bind mounts.
        """
        from formation.compose.names import is_data_volume

        volume = None if app else self.get(name)
        owner = volume.owner if volume else self._find_signer().account_id
        for row in self._api.fetch(LIST_APPS, query={"owner": owner}):
            for mounts in _bind_mounts(row) if app in ("", row["name"]) else ():
                found = {
                    each.get("subpath", ""): each for each in mounts if _matches(each, volume.name if volume else "", name)
                }
                if len(found) > 1:
                    sources = ", ".join(sorted(each["source"] for each in found.values()))
                    raise UsageError(f"volume {name} holds {sources}", hint="name one of them in the project's directory")
                for subpath, mount in found.items():
                    return Content(
                        volume=volume or self.get(mount["volume"]),
                        subpath=subpath,
                        is_file=bool(mount.get("is_file")),
                        source=mount["source"],
                    )
        if volume is None:
            raise NotFoundError(f"app {app} has no volume for {name}", hint=f"formation app show {app} lists its mounts")
        # A bind mount's volume may outlive its app's record.
        return Content(volume=volume, subpath=DATA_DIRECTORY if is_data_volume(volume.name) else "")

    def import_files(
        self,
        name: str | Content,
        source: Path | IO[bytes] | Archive,
        *,
        replaces: bool = False,
        may_stop: bool | Callable[[Sequence[str]], bool] = False,
        node: str = "",
        on_progress: OnProgress | None = None,
        on_warning: Callable[[str], None] = lambda _: None,
    ) -> Transferred:
        """Copy a directory or a tar archive into a volume, with owners, modes, times and links.

        The volume keeps its old content, and no service starts with it, until the import is complete or `abort_import` ends
        it. A repeated call continues an interrupted one.

        Args:
          replaces: delete what the volume has.
          may_stop: whether to stop the VMs that use the volume meanwhile; a function gets their names.
          node: the name of the node for a new volume; by default the connected one.

        Raises:
          ConflictError: the volume has data, or is in use, and that is not allowed for.
        """
        from formation.client.volumes.importing import run_import

        content, meter = self._content_of(name), Meter(on_progress, "starting")
        volume = content.volume
        if node and volume.node not in ("", node):
            raise ConflictError(
                f"volume {content.label} is on {volume.node}", hint="a node can be chosen only for a new volume"
            )
        with _opened_source(source, is_file=content.is_file, on_progress=on_progress) as tree:
            access = self._access(content, meter, on_warning)
            # An app VM can write to a volume that its containers only read.
            if volume.record["is_read_only"] and not access.is_temporary and "services" not in volume.record:
                raise ConflictError(
                    f"{own_name(volume.record['vm'])} mounts volume {content.label} read-only",
                    hint=f"formation volume detach {volume.name}",
                )
            confirm = may_stop if callable(may_stop) else lambda _: may_stop
            return run_import(access, os.fsencode(content.subpath), tree, meter, replaces=replaces, confirm=confirm, node=node)

    def abort_import(self, name: str | Content, *, on_progress: OnProgress | None = None) -> bool:
        """Discard an incomplete import, and start the VMs that it has stopped. Returns whether there was one."""
        from formation.client.volumes.importing import abort_import

        content, meter = self._content_of(name), Meter(on_progress, "starting")
        return content.volume.state != "new" and abort_import(self._access(content, meter, lambda _: None), meter)

    def export_files(
        self, name: str | Content, destination: Path | IO[bytes], *, on_progress: OnProgress | None = None
    ) -> Transferred:
        """Copy a volume's files to a new or empty directory, or as a tar archive to a stream or a `.tar` or `.tar.gz` file.

        A service that is running keeps running. In a directory, only root restores owners, and no file is setuid or setgid.

        Raises:
          ConflictError: the destination exists, or an import into the volume is incomplete.
        """
        from formation.client.trees.transfer import export_tree

        content = self._content_of(name)
        with _opened_destination(destination) as target, self.reading(content, on_progress) as (channel, is_live):
            return replace(export_tree(channel, os.fsencode(content.subpath), target), is_live=is_live)

    def mount(
        self,
        name: str | Content,
        directory: Path,
        *,
        may_write: bool = False,
        on_progress: OnProgress | None = None,
        on_mounted: Callable[[], None] = lambda: None,
    ) -> None:
        """Show a volume's live files in an empty directory, until someone unmounts it or this call is interrupted.

        It needs sshfs. A service that is running keeps running.
        """
        from formation.client.trees.channel import connector, open_channel
        from formation.client.trees.staging import check_not_importing
        from formation.client.volumes.sftp import open_sftp
        from formation.client.volumes.sshfs import check_mountable, serve_mount

        content, meter, signer = self._content_of(name), Meter(on_progress, "starting"), self._find_signer()
        if content.is_file:
            raise UsageError(f"cannot mount {content.label}: it is a single file", hint="formation volume export fetches it")
        _check_used(content)
        check_mountable(directory)
        access = self._access(content, meter, lambda _: None)
        with (
            access.guest(may_write=may_write) as (vm_id, path),
            # The lock tells other commands that a temporary VM is in use.
            open_channel(connector(self._api, signer, vm_id, path), meter, may_write=access.is_temporary) as channel,
        ):
            check_not_importing(channel)
            with open_sftp(self._api, signer, vm_id, may_write=may_write) as session:
                serve_mount(session, f"{path}/{content.subpath}", directory, may_write=may_write, on_mounted=on_mounted)

    @contextmanager
    def reading(self, content: Content, on_progress: OnProgress | None) -> Iterator[tuple[Channel, bool]]:
        """Yield a channel to a guest that has the volume, and whether a service can write to it meanwhile."""
        from formation.client.trees.channel import open_channel
        from formation.client.volumes.access import is_active

        meter = Meter(on_progress, "starting")
        _check_used(content)
        access = self._access(content, meter, lambda _: None)
        is_live = any(map(is_active, access.users()))
        with (
            access.opened(may_write=False) as connect,
            # The lock tells other commands that a temporary VM is in use.
            open_channel(connect, meter, may_write=access.is_temporary) as channel,
        ):
            yield channel, is_live

    def _content_of(self, name: str | Content) -> Content:
        return self.content(name) if isinstance(name, str) else replace(name, volume=self.get(name.volume.id))

    def _access(self, content: Content, meter: Meter, on_warning: Callable[[str], None]) -> Access:
        from formation.client.volumes.access import Access

        return Access(self._api, self._find_signer(), content.volume, meter, on_warning)


def _check_used(content: Content) -> None:
    if content.volume.state == "new":
        raise NotFoundError(f"volume {content.label} is empty: no VM has used it", hint="formation volume list")


def _bind_mounts(app: ShownApp) -> Iterator[list[BindMountJson]]:
    """Yield the bind mounts that have volumes, for each release from the newest."""
    for release in reversed(app["releases"]):
        mounts: list[BindMountJson] = []
        for service in release["services"]:
            mounts += service.get("bind_mounts") or ()
        yield [mount for mount in mounts if mount.get("volume")]


def _matches(mount: BindMountJson, volume: str, source: str) -> bool:
    return mount["volume"] == volume if volume else os.path.normpath(mount["source"]) == os.path.normpath(source)


@contextmanager
def _opened_source(
    source: Path | IO[bytes] | Archive, *, is_file: bool, on_progress: OnProgress | None
) -> Iterator[LocalTree | Archive]:
    """Check a source as far as is possible before anything is stopped."""
    from formation.client.trees.archive import Archive
    from formation.client.trees.local import read_errors, scan
    from formation.client.trees.transfer import check_source

    if is_file and not (isinstance(source, Path) and os.path.isfile(source)):
        raise UsageError("this bind mount is a single file", hint="give a file as the source")
    if isinstance(source, Archive):
        yield source
    elif not isinstance(source, Path):
        yield Archive(source, "the input")
    elif is_file or os.path.isdir(source) or not os.path.exists(source):
        check_source(tree := scan(source, on_progress=on_progress))
        yield tree
    else:
        with read_errors(os.fsencode(source)):
            file = source.open("rb")
        with file:
            yield Archive(file, str(source))


@contextmanager
def _opened_destination(destination: Path | IO[bytes]) -> Iterator[Path | Callable[[bytes], object]]:
    """Yield a path for the files, or what writes their archive. An archive's file appears only when it is complete."""
    from formation.client.trees.transfer import check_destination
    from formation.core.files.atomic_write import disk_errors, sync_file

    if not isinstance(destination, Path):
        yield destination.write
        destination.flush()
        return
    if not destination.absolute().parent.is_dir():
        raise NotFoundError(f"directory {destination.parent} does not exist", hint=f"mkdir -p {destination.parent}")
    if not destination.name.endswith((".tar", *_GZIP_SUFFIXES)):
        check_destination(destination)
        yield destination
        return
    if os.path.lexists(destination):
        raise ConflictError(f"{destination} already exists", hint="choose another name")
    partial = destination.with_name(f".{destination.name}.partial")
    with disk_errors(destination), ExitStack() as cleanup:
        partial.unlink(missing_ok=True)
        cleanup.callback(partial.unlink, missing_ok=True)
        with ExitStack() as files:
            file: Any = files.enter_context(open(partial, "xb", opener=lambda name, flags: os.open(name, flags, 0o600)))
            if destination.name.endswith(_GZIP_SUFFIXES):
                file = files.enter_context(gzip.GzipFile("", "wb", _GZIP_LEVEL, file))
            yield file.write
        sync_file(partial)
        partial.replace(destination)
