"""Maps the volumes that Docker's `local` driver mounts from a NAS. No message repeats a part of `o`, which may be a password.

Docker passes `type`, `device` and `o` to mount(2), and only resolves the server's name.
Source: moby, volume/local/local_unix.go.
"""

from __future__ import annotations

import posixpath
import re
from collections.abc import Mapping
from typing import Literal, TypeVar
from urllib.parse import unquote

import msgspec

from formation.compose.load.model import Node
from formation.compose.mapping.storage.mount import Mount
from formation.core.errors import UsageError
from formation.core.model.guest_path import check_volume_path
from formation.core.model.workload.container import MOUNT_COUNT_MAX
from formation.core.model.workload.host.attached import NFS_VERSION, NasMount, NasVolume

NAS_TYPES = ("nfs", "nfs4", "cifs", "smb3")
_NFS_PORT, _CIFS_PORT = 2049, 445
# In a CIFS password, two commas stand for one.
_OPTION = re.compile(r"\s*(pass(?:word)?2?=(?:,,|[^,])*|[^,\s][^,]*)")
# These are for mount(8), name an address that the node chooses, or mean nothing on a network file system.
_DROPPED = re.compile(
    r"defaults|_netdev|nofail|(no)?(auto|users?|dev|mand|(dir|rel|strict)?atime)|exec|suid|x-.*|[bf]g|r[ow]"
    r"|((client|mount)?addr|ip|retry)=.*"
)
_FORMS = "write `device: :/export` with `o: addr=SERVER` for NFS, and `device: //SERVER/share` for CIFS"

_Checked = TypeVar("_Checked")


def is_on_nas(definition: Node) -> bool:
    """Whether a top-level volume is an NFS export or a CIFS share."""
    return definition.value_at("driver", default="local") == "local" and definition.value_at("driver_opts", "type") in NAS_TYPES


def map_nas_mount(mount: Mount, key: str, node: Node, *, subpath: str) -> None:
    """Give a service the volume whose `driver_opts` are `node`."""
    draft = mount.draft
    try:
        volume, options = parse_nas_volume(key, {name: str(value) for name, value in node.plain().items() if value})
        check_volume_path(mount.target, what="its mount")
        if subpath.partition("/")[0] == "..":
            raise UsageError("its subpath leaves the volume", hint="name a directory inside it")
        if len(draft.nas_mounts) >= MOUNT_COUNT_MAX:
            raise UsageError(f"a service can have {MOUNT_COUNT_MAX} mounts of a NAS", hint="mount a common parent directory")
        is_read_only = mount.is_read_only or "ro" in options
        draft.nas_mounts.append(
            _checked(NasMount(volume=volume, path=mount.target, subpath=subpath, is_read_only=is_read_only))
        )
    except UsageError as exc:
        draft.error(node, f"volume {key}: {exc.message}", exc.hint)
        return
    draft.private.setdefault("nas_options", {})[key] = options
    draft.needs_modules = True
    draft.request_access(node, volume.permission, f"its volume {key}", is_required=True)
    if not is_read_only:
        message = f"volume {key} stays on {volume.source}, so it is not in backups, and a restore or `down -v` leaves it alone"
        draft.findings.warn(node.location, message, "back it up on the NAS")


def parse_nas_volume(name: str, driver_options: Mapping[str, str]) -> tuple[NasVolume, tuple[str, ...]]:
    """Return a volume, and its options for the kernel without the server's address. Raises `UsageError`."""
    words = [word.replace(",,", ",") for word in _OPTION.findall(driver_options.get("o", "").rstrip("\n"))]
    values = {key: value for key, _, value in (word.partition("=") for word in words)}
    _check_support(values)
    kind, device = driver_options["type"], driver_options.get("device", "")
    protocol: Literal["nfs3", "nfs4", "cifs"]
    if kind.startswith("nfs"):
        host, _, export = device.partition(":")
        versions = [found[1] for word in words if (found := NFS_VERSION.fullmatch(word))]
        is_version_4 = kind == "nfs4" or versions[-1:] == ["4"]
        protocol, port = "nfs4" if is_version_4 else "nfs3", _port(values, _NFS_PORT)
    else:
        host, _, export = device.replace("\\", "/").removeprefix("//").partition("/")
        is_resolved_by_docker = "addr" not in values and not host.replace(".", "").isdigit()
        protocol, port, export = "cifs", _port(values, _CIFS_PORT), unquote(export) if is_resolved_by_docker else export
    server = values.get("addr") or values.get("ip") or host
    if not server or not export:
        raise UsageError(f"its driver_opts name no {'directory' if server else 'server'}", hint=_FORMS)
    if not re.fullmatch(r"[\w.-]+", server, re.ASCII) or "@" in host or ":" in host or host.startswith("["):
        raise UsageError("its server is not a hostname or an IPv4 address", hint=f"{_FORMS}; a port or a login belongs in `o`")
    export = posixpath.normpath("/" + export.lstrip("/"))
    volume = NasVolume(name=name, protocol=protocol, server=server.lower(), port=port, export=export)
    access = [word for word in words if word in ("ro", "rw")][-1:]
    return _checked(volume), (*(word for word in words if not _DROPPED.fullmatch(word)), *access)


def _check_support(values: Mapping[str, str]) -> None:
    if values.keys() & {"credentials", "cred"}:
        hint = "write `username=${NAS_USER},password=${NAS_PASSWORD}`, and set both in .env"
        raise UsageError("a credentials file is not read, as in Docker", hint=hint)
    if values.get("sec", "").startswith("krb5"):
        raise UsageError("a guest has no Kerberos ticket", hint="mount it on the node, and use that directory in its place")


def _port(values: Mapping[str, str], default: int) -> int:
    if not re.fullmatch("[0-9]{1,5}", text := values.get("port", "0")):
        raise UsageError("its port is not a number", hint="check `o`")
    return int(text) or default


def _checked(value: _Checked) -> _Checked:
    """The limits in the annotations apply only when a value is decoded."""
    try:
        return msgspec.json.decode(msgspec.json.encode(value), type=type(value))
    except (msgspec.ValidationError, UnicodeError):
        raise UsageError("a name, path or port is out of range, or has a control character", hint=_FORMS) from None
