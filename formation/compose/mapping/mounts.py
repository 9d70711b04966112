"""Maps each mount to a volume, a copy, a share or memory.

A volume is a disk of one VM, so `Storage` records which service uses which source, for `sharing`.
The name of a source's volume does not depend on whether the source has content.
"""

from __future__ import annotations

import math
import posixpath
import re
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from msgspec import UNSET

from formation.compose import names
from formation.compose.definition import VOLUME_GIB_DEFAULT, CopiedPath, VolumeDefinition
from formation.compose.load.model import InvalidValueError, Node, Project
from formation.compose.load.values import parse_size
from formation.compose.mapping.draft import Draft
from formation.compose.mapping.extension import MOUNT_OPTIONS, VOLUME_OPTIONS, read_options
from formation.compose.mapping.host_paths import (
    ZONE_PATHS,
    Content,
    HostPath,
    content_of,
    host_dependency,
    host_path,
    is_provided,
    is_video_accelerator,
)
from formation.compose.mapping.key_check import EXTENSION, Findings, suggestion
from formation.compose.mapping.known_images import feature_of_socket
from formation.core.errors import UsageError
from formation.core.files.user_file import open_user_file
from formation.core.model.workload.guest import Tmpfs
from formation.core.model.workload.private import PrivateFile
from formation.core.share import ShareSpec, check_shares
from formation.core.spec import VolumeSpec, check_volumes
from formation.core.units import MIB

_ACTIONS = ("copy", "volume", "skip")
_IN_MEMORY = ("/run", "/var/run", "/dev/shm")  # noqa: S108 - paths in the guest
_SCRATCH = re.compile(r"/tmp|/dev/shm(/.*)?")  # noqa: S108 - it only recognises them
_SQLITE_MAGIC = b"SQLite format 3"
_DATA_FILE = re.compile(r".*\.(db|sqlite3?|kdbx|rdb|aof)|acme\.json")
_FILE_NAME = re.compile(
    r".*\.(conf|cfg|cnf|ini|json|ya?ml|toml|xml|env|sh|sql|py|js|php|txt|pem|crt|key|db|sqlite3?|log)|(Caddy|Core)file"
)


@dataclass(frozen=True, slots=True, kw_only=True)
class Mount:
    """An entry of a service's `volumes`, with what `x-formation` says about it."""

    draft: Draft
    node: Node
    target: str
    is_read_only: bool
    action: str = ""
    """One of `_ACTIONS`; empty: decide by the source."""
    options: dict[str, Any] = field(default_factory=dict)

    def override(self, value: str) -> str:
        """Return the text that sets this mount's treatment."""
        return f"`{EXTENSION}: {{mounts: {{{self.target}: {value}}}}}`"


@dataclass(frozen=True, slots=True, kw_only=True, eq=False)
class Use:
    """A mount, with what identifies its source."""

    mount: Mount
    place: str
    """A path, in which another use may be nested."""
    origin: str
    volume: str = ""
    is_copy: bool = False
    is_directory: bool = True
    """False for a single file, and for a directory in the guest's memory."""
    spec: VolumeSpec | None = None


class Storage:
    """The volumes of an app, and their users."""

    def __init__(self, project: Project, findings: Findings) -> None:
        self.volumes: dict[str, VolumeDefinition] = {}
        self.uses: list[Use] = []
        self._shares: dict[str, list[Mount]] = {}
        self._options = {
            key: read_options(node.get(EXTENSION), VOLUME_OPTIONS, f"volume {key}: {EXTENSION}", findings)
            for key, node in project.section("volumes").items()
        }

    def map_mounts(self, draft: Draft) -> None:
        """Map a service's `volumes` and `tmpfs`."""
        for mount in _read_mounts(draft):
            kind, source = mount.node.value_at("type"), mount.node.get("source")
            if mount.action == "skip":
                continue
            if "share" in mount.options:
                self._add_share(mount, mount.options["share"])
            elif "volume" in mount.options:
                name = mount.options["volume"]
                self._add_volume(mount, name, origin=name, place=f"volume:{name}", is_external=True)
            elif kind == "bind" and source is not None:
                self._map_bind(mount, host_path(source, draft.project))
            elif mount.action == "copy":
                draft.error(mount.node, f"the mount at {mount.target} has no host path to copy", "remove copy from mounts")
            elif kind == "tmpfs":
                _add_tmpfs(draft, mount.target, mount.node.value_at("tmpfs", "size", default=0))
            elif kind != "volume":
                draft.error(mount.node, f"mounts of type {kind} are not supported", f"drop it with {mount.override('skip')}")
            elif source is not None and source.value:
                self._map_named(mount, source.value)
            else:
                name = names.anonymous_volume_name(draft.app, draft.name, mount.target)
                self._add_volume(mount, name, origin=f"{draft.name}:{mount.target}", place=f"volume:{name}")
        for node in draft.at("tmpfs").elements:
            path, _, options = node.value.partition(":")
            _add_tmpfs(draft, _normalised(path), _tmpfs_size(draft, node, options))
        draft.fields["named_volumes"] = tuple(volume.name for volume in draft.fields.get("volumes", ()))

    def _map_named(self, mount: Mount, key: str) -> None:
        draft = mount.draft
        definition = draft.project.section("volumes")[key]
        own = {name: setting.value for name, setting in self._options[key].items()}
        subpath = posixpath.normpath(mount.node.value_at("volume", "subpath") or ".").strip("/")
        is_external = definition.value_at("external", default=False)
        if subpath != "." and (is_external or "share" in own):
            draft.error(mount.node, f"a subpath of {key} cannot be mounted", "mount the whole volume or share")
        elif "share" in own:
            self._add_share(mount, own["share"])
        elif mount.action == "volume" or _is_disk(mount, key, definition):
            name = names.volume_name(definition.value_at("name") or (key if is_external else f"{draft.app}_{key}"))
            place, origin = f"volume:{name}", key
            if subpath != ".":
                place, origin = f"{place}/{subpath}", f"{key}/{subpath}"
                name = names.path_volume_name(draft.app, place)
            self._add_volume(mount, name, origin=origin, place=place, size_gib=own.get("size"), is_external=is_external)

    def _map_bind(self, mount: Mount, source: HostPath) -> None:
        draft, shown = mount.draft, source.identity
        if not mount.action and self._is_system_mount(mount, source):
            return
        content = Content.ABSENT if source.is_unset or mount.action == "volume" else content_of(source.path)
        is_required = mount.action == "copy" or (not mount.action and mount.node.value_at("bind", "create_host_path") is False)
        place = shown if source.is_unset else str(source.path)
        volume = names.path_volume_name(draft.app, shown)
        choices = f"{mount.override('{share: NAME}')}, or `copy`, `volume` (empty) or `skip` in place of the share"
        if content is Content.ABSENT and is_required:
            draft.error(mount.node, f"{shown} does not exist", f"create it, or use {mount.override('volume')}")
        elif content in (Content.ABSENT, Content.EMPTY):
            if not mount.action:
                _explain_empty_volume(mount, source, content)
            is_file = _is_absent_file(mount, content)
            if (mount.is_read_only or is_file) and any(use.volume == volume for use in self.uses):
                # Readers of an empty directory miss nothing if each has its own, and a file will be copied to each.
                volume = names.anonymous_volume_name(draft.app, draft.name, mount.target)
                place = f"volume:{volume}" if is_file else place
            self._add_volume(mount, volume, origin=shown, place=place)
        elif content in (Content.SPECIAL, Content.UNREADABLE):
            why = "is a socket, pipe or device" if content is Content.SPECIAL else "cannot be read"
            draft.error(mount.node, f"{shown} {why}, so it cannot be copied into the VM", f"choose {choices}")
        elif not (mount.action or source.is_local or (source.is_portable and content is Content.FILE)):
            draft.error(
                mount.node, f"{shown} is a path of this machine with content, which a VM cannot mount", f"choose {choices}"
            )
        elif content is Content.FILE:
            self._copy_file(mount, source, volume)
        else:
            if mount.is_read_only:
                self.uses.append(Use(mount=mount, place=place, origin=shown, is_copy=True))
            elif not self._add_volume(mount, volume, origin=shown, place=place, is_copy=True):
                return
            kept = "" if mount.is_read_only else volume
            draft.copied.append(CopiedPath(source=source.path, path=mount.target, is_read_only=mount.is_read_only, volume=kept))

    def _is_system_mount(self, mount: Mount, source: HostPath) -> bool:
        """Handle a mount of the host's own files, and return whether this is one."""
        draft = mount.draft
        path = "" if source.is_unset or source.is_local else str(source.path)
        if path and mount.target in ZONE_PATHS:
            draft.zone_paths.append(mount.target)
            draft.mounted_zone = path.partition("/zoneinfo/")[2] or draft.mounted_zone
        elif _SCRATCH.fullmatch(path):
            self.uses.append(Use(mount=mount, place=path, origin=path, is_directory=False))
            if mount.target == path:
                draft.findings.no_effect(f"the mount of {path}", mount.node.location)
            else:
                draft.warn(mount.node, f"{path} is replaced by a directory in the guest's memory")
                _add_tmpfs(draft, mount.target, 0)
        elif (mount.target == path and is_provided(source.path)) or {path, mount.target} == {"/dev/random", "/dev/urandom"}:
            draft.findings.no_effect(f"the mount of {path}", mount.node.location)
        elif is_video_accelerator(path):
            draft.warn(mount.node, f"{path} is not mounted, so it runs without hardware acceleration for video")
        elif path == "/dev/null":
            draft.files.append(PrivateFile(path=mount.target, content=b""))
        elif path and (feature := feature_of_socket(draft.image_name, source.path.name)):
            draft.warn(mount.node, f"{path} is not mounted, so it runs without {feature}")
        elif why := host_dependency(source, mount.target):
            hint = f"if the service works without it, add {mount.override('skip')} to it, for example in compose.override.yaml"
            draft.error(mount.node, f"{source.identity} cannot be mounted: {why}", hint)
        else:
            return False
        return True

    def _copy_file(self, mount: Mount, source: HostPath, volume: str) -> None:
        if mount.is_read_only or not _is_data_file(source.path, mount.target):
            volume = ""
        elif not self._add_volume(mount, volume, origin=source.identity, place=str(source.path), is_copy=True, is_file=True):
            return
        if not (volume or mount.is_read_only or mount.action):
            message = f"{source.identity} is copied, so what the service writes to it lasts only until the next release"
            mount.draft.warn(mount.node, message, "add :ro, or mount its directory to keep changes")
        mount.draft.copied.append(
            CopiedPath(source=source.path, path=mount.target, is_read_only=mount.is_read_only, volume=volume)
        )

    def _add_volume(
        self,
        mount: Mount,
        name: str,
        *,
        origin: str,
        place: str,
        size_gib: int | None = None,
        is_external: bool = False,
        is_copy: bool = False,
        is_file: bool = False,
    ) -> bool:
        """Attach a volume to the mount's service, and return whether that is possible."""
        draft = mount.draft
        stated_gib = mount.options.get("size") or size_gib or draft.setting("volume_size")
        size_gib = stated_gib or VOLUME_GIB_DEFAULT
        volume = VolumeSpec(
            name=name, size_gib=size_gib, path=mount.target, is_read_only=mount.is_read_only, is_growing=not stated_gib or UNSET
        )
        is_directory = not is_file and mount.target not in _IN_MEMORY
        self.uses.append(
            Use(mount=mount, place=place, origin=origin, volume=name, is_copy=is_copy, is_directory=is_directory, spec=volume)
        )
        if mount.target in _IN_MEMORY:
            draft.warn(mount.node, f"{mount.target} is in the guest's memory, so {origin} is not mounted there")
            return False
        with draft.checking(mount.node):
            check_volumes((volume,))
            if all(other.name != name for other in draft.fields.get("volumes", ())):
                draft.fields["volumes"] = (*draft.fields.get("volumes", ()), volume)
            self.volumes[name] = VolumeDefinition(name=name, origin=origin, size_gib=size_gib, is_external=is_external)
        return name in self.volumes

    def _add_share(self, mount: Mount, name: str) -> None:
        share = ShareSpec(name=name, path=mount.target, is_read_only=mount.is_read_only)
        with mount.draft.checking(mount.node):
            check_shares((share,), volume_paths=())
            mount.draft.fields["shares"] = (*mount.draft.fields.get("shares", ()), share)
            self._shares.setdefault(name, []).append(mount)

    def check_shares(self) -> None:
        """Report the shares that several services expect to have in common."""
        for name, mounts in self._shares.items():
            nodes = {mount.draft.setting("only_on", ()) for mount in mounts}
            if len({mount.draft.name for mount in mounts}) > 1 and (len(nodes) > 1 or len(nodes.pop()) != 1):
                mounts[-1].draft.warn(
                    mounts[-1].node,
                    f"the services that mount the share {name} may run on different nodes, and then see different directories",
                    "offer the share on one node, or from one network file system, or set only_on",
                )


def _read_mounts(draft: Draft) -> list[Mount]:
    overrides = {_normalised(path): node for path, node in draft.setting("mounts", {}).items()}
    # As in Docker, the last mount at a path wins.
    nodes = {_normalised(node.value_at("target", default="")): node for node in draft.at("volumes").elements}
    for path in overrides.keys() - nodes.keys():
        draft.error(
            overrides[path], f"{EXTENSION}.mounts: nothing is mounted at {path}", suggestion(path, nodes) if nodes else ""
        )
    mounts = []
    for target, node in nodes.items():
        action, options, override = "", {}, overrides.get(target)
        if override is not None and isinstance(override.value, dict):
            settings = read_options(
                override, MOUNT_OPTIONS, f"service {draft.name}: {EXTENSION}.mounts.{target}", draft.findings
            )
            options = {name: setting.value for name, setting in settings.items()}
            if len(options) > 1:
                draft.error(override, f"{EXTENSION}.mounts.{target}: {' and '.join(options)} exclude each other", "keep one")
        elif override is not None and override.value in _ACTIONS:
            action = override.value
        elif override is not None:
            hint = f"write {', '.join(_ACTIONS)}, or a mapping with {' or '.join(MOUNT_OPTIONS)}"
            draft.error(override, f"{EXTENSION}.mounts.{target}: unknown treatment", hint)
            continue
        is_read_only = node.value_at("read_only", default=False)
        mount = Mount(draft=draft, node=node, target=target, is_read_only=is_read_only, action=action, options=options)
        if action != "skip" and (not target.startswith("/") or target == "/"):
            draft.error(node, f"{target[:80]!r} is not a valid mount point", "use an absolute path below /")
        else:
            mounts.append(mount)
    return mounts


def _normalised(path: str) -> str:
    return re.sub("^/+", "/", posixpath.normpath(path))


def _is_disk(mount: Mount, key: str, definition: Node) -> bool:
    """Return whether a named volume is local storage. Otherwise handle it, or report it."""
    draft, driver = mount.draft, definition.value_at("driver", default="local")
    options = {name: str(value) for name, value in definition.value_at("driver_opts", default={}).items() if value}
    node = definition.get("driver_opts") or definition.get("driver") or definition
    hint = f"mount it on a node, offer it as a share, and give the volume `{EXTENSION}: {{share: NAME}}`"
    if driver == "local" and options.get("type") == "tmpfs":
        _add_tmpfs(draft, mount.target, _tmpfs_size(draft, node, options.get("o", "")))
        return False
    if driver == "local" and {"bind", "rbind"} & set(options.get("o", "").split(",")):
        if content_of(draft.project.directory / options.get("device", "")) in (Content.ABSENT, Content.EMPTY):
            draft.warn(node, f"volume {key} starts empty, and is not bound to a directory of a host", f"to use one, {hint}")
            return True
        hint += f", or start empty with {mount.override('volume')}"
        draft.error(node, f"volume {key} is bound to a path of this machine with content, which a VM cannot mount", hint)
        return False
    if driver != "local" or options:
        draft.error(node, f"volume {key} needs a driver or a remote file system, which a VM cannot mount", hint)
    return driver == "local" and not options


def _is_absent_file(mount: Mount, content: Content) -> bool:
    return content is Content.ABSENT and _FILE_NAME.fullmatch(posixpath.basename(mount.target)) is not None


def _explain_empty_volume(mount: Mount, source: HostPath, content: Content) -> None:
    shown = source.identity
    if _is_absent_file(mount, content):
        message = f"{shown} does not exist, so {mount.target} becomes an empty directory, as in Docker"
        mount.draft.warn(mount.node, message, "if the service expects a file, create it first")
    elif mount.is_read_only or not source.is_portable:
        message = f"{shown} has no content on this machine, so {mount.target} is a new, empty volume"
        mount.draft.warn(mount.node, message, f"to mount a directory of a node, use {mount.override('{share: NAME}')}")


def _is_data_file(path: Path, target: str) -> bool:
    """Whether a file looks like a service's store. An empty one was created so that Docker mounts no directory."""
    if _DATA_FILE.fullmatch(path.name) or _DATA_FILE.fullmatch(posixpath.basename(target)):
        return True
    try:
        with open_user_file(path, hint="") as file:
            return file.read(len(_SQLITE_MAGIC)) in (b"", _SQLITE_MAGIC)
    except UsageError:
        # Copying it will report that.
        return False


def _tmpfs_size(draft: Draft, node: Node, options: str) -> int:
    size_bytes = 0
    for option in filter(None, options.split(",")):
        name, _, value = option.partition("=")
        if name == "size" and not value.endswith("%"):
            try:
                size_bytes = parse_size(value)
            except InvalidValueError as exc:
                draft.error(node, f"tmpfs size: {exc.message}", exc.hint)
        elif name not in ("rw", "exec"):
            draft.findings.no_effect(f"the tmpfs option {name}", node.location)
    return size_bytes


def _add_tmpfs(draft: Draft, path: str, size_bytes: int) -> None:
    others = tuple(each for each in draft.guest.get("tmpfs", ()) if each.path != path)
    draft.guest["tmpfs"] = (*others, Tmpfs(path=path, size_mib=math.ceil(size_bytes / MIB)))
