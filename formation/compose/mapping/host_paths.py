"""Classifies the source of a bind mount: what it is on a Docker host, and what is there on this machine."""

from __future__ import annotations

import os
import posixpath
import re
import stat
import sys
from dataclasses import dataclass, replace
from enum import Enum, auto
from pathlib import Path

from formation.compose.definition import Confinement
from formation.compose.load.model import Node, Project
from formation.core.errors import UsageError
from formation.core.files.user_file import open_user_file

ZONE_PATHS = ("/etc/localtime", "/etc/timezone", "/etc/TZ")
# The image or the guest has its own.
_PROVIDED = re.compile(
    r"/etc/(hosts|hostname|resolv\.conf|machine-id|passwd|group|ssl/certs(/ca-(certificates|bundle)\.crt)?|ca-certificates)"
    r"|/usr/share/(zoneinfo|ca-certificates)|/var/lib/dbus/machine-id|/dev/(null|zero|u?random)|/sys/fs/cgroup"
)
_ENGINE = re.compile(r".*/containerd\.sock")
_ENGINE_DATA = re.compile(r"/var/lib/(docker|containers)(/containers|/volumes)?")
_HOST = re.compile(
    r"/|/(proc|sys|dev|boot|(usr/)?lib/modules|var/log/journal|tmp/\.X11-unix)(/.*)?|/(etc|usr|var|var/log|(var/)?run)"
    r"|/(var/)?run/(dbus|udev|systemd|user|log|utmp|libvirt|docker|containerd|avahi-daemon)(/.*)?"
    r"|/etc/(os-release|lsb-release|shadow)|/usr/(local/)?bin/docker|/var/log/(syslog|messages|auth\.log|secure|kern\.log)"
)
_GUEST_DEVICES = re.compile(r"/dev/(null|zero|full|u?random|tty|ptmx|shm)")
# All but the first are the codecs of a Raspberry Pi.
_VIDEO_ACCELERATOR = re.compile(r"/dev/(dri(/.*)?|vchiq|vcsm(-cma)?|video1[0-2])")
_GPU_DEVICE = re.compile(r"/dev/(nvidia|kfd).*|nvidia\.com/gpu.*")
# On macOS, /etc, /tmp, /var and /home are links. A host folder's path must stay as it is on the node.
_MACOS_PREFIX = re.compile(r"^(/private(?=/(etc|tmp|var)(/|$))|/System/Volumes/Data(?=/))")
_SQLITE_MAGIC = b"SQLite format 3"
_DATA_FILE = re.compile(r".*\.(db|sqlite3?|kdbx|rdb|aof)|acme\.json")
PLACEHOLDERS = frozenset({".gitkeep", ".keep", ".gitignore", ".DS_Store"})
_LEADING_VARIABLE = re.compile(r"\$\{(\w+)(?::?-)?\}(.*)")
_SIMPLE_VARIABLE = re.compile(r"\$(?:(\w+)|\{(\w+)(?::?\?[^{}]*)?\})")


class Content(Enum):
    """What a path leads to."""

    ABSENT = auto()
    EMPTY = auto()
    """A directory with no more than the files that keep it in Git."""
    DIRECTORY = auto()
    FILE = auto()
    SPECIAL = auto()
    UNREADABLE = auto()


@dataclass(frozen=True, slots=True, kw_only=True)
class HostPath:
    """The source of a bind mount."""

    path: Path
    identity: str
    """The source as it is written, wherever the project's directory is and whatever a leading variable is set to."""
    is_portable: bool
    """It is relative or from a variable, so it does not name a place on one particular host."""
    is_local: bool
    """It belongs to the project's files."""
    is_unset: bool = False
    """It begins with a variable that has no value, so `path` is meaningless."""
    real: Path = Path()
    """The path with symbolic links resolved. Two mounts have the same files if this is the same."""
    name: str = ""
    """`real` as a release records it: relative to the project's directory if `is_in_project`."""
    is_in_project: bool = False
    """It is in the project's directory, or beside it and named by a relative path. A link can lead out."""


def host_path(source: Node, project: Project) -> HostPath:
    """Describe the `source` of a bind mount."""
    found, directory = _as_written(source, project), resolved(project.directory)
    if found.is_unset:
        return replace(found, real=directory / found.identity, name=found.identity)
    real = resolved(found.path)
    relative = os.path.relpath(real, directory)
    is_beside = found.is_local and relative == os.path.relpath(found.path, project.directory)
    if is_beside or (real.is_relative_to(directory) and directory.name):
        name = relative if relative.partition("/")[0] in (".", "..") else f"./{relative}"
        return replace(found, real=real, name=name, is_in_project=True)
    return replace(found, real=real, name=str(real))


def resolved(path: Path) -> Path:
    """Return an absolute path without links, as far as it exists."""
    try:
        real = os.path.realpath(path)
    except (OSError, ValueError):
        return path
    return Path(_MACOS_PREFIX.sub("", real) if sys.platform == "darwin" else real)


def _as_written(source: Node, project: Project) -> HostPath:
    path = Path("/" + posixpath.normpath(source.value).lstrip("/"))
    written = source.written or source.value
    is_relative = not written.startswith(("/", "~"))
    if (source.template or "").startswith("$"):
        text = _SIMPLE_VARIABLE.sub(lambda found: f"${{{found[1] or found[2]}}}", source.template or "")
        return HostPath(
            path=path,
            identity=re.sub("/+", "/", text).rstrip("/"),
            is_portable=True,
            is_local=is_relative or (path.is_relative_to(project.directory) and bool(project.directory.name)),
            is_unset=not is_relative and _begins_unset(text, written, project),
        )
    if is_relative:
        relative = os.path.relpath(path, project.directory)
        return HostPath(
            path=path, identity=relative if relative[0] == "." else f"./{relative}", is_portable=True, is_local=True
        )
    identity = posixpath.normpath(written) if written.startswith("~") else str(path)
    return HostPath(path=path, identity=identity, is_portable=False, is_local=False)


def _begins_unset(template: str, written: str, project: Project) -> bool:
    found = _LEADING_VARIABLE.fullmatch(template)
    if found is None or project.environment.get(found[1]):
        return False
    # An included file has variables of its own, so the result must confirm it.
    literal, dollar, _ = found[2].partition("$")
    return written.startswith(literal) if dollar else written == literal


def is_provided(path: Path) -> bool:
    """Whether a guest has its own version of this host path."""
    return _PROVIDED.fullmatch(str(path)) is not None


def is_system_path(path: Path) -> bool:
    """Whether a path belongs to the host's system, and so has no data of an app."""
    return str(path) in ZONE_PATHS or any(each.fullmatch(str(path)) for each in (_PROVIDED, _ENGINE_DATA, _HOST))


def is_video_accelerator(path: str) -> bool:
    """Whether this is a device that media servers use if it exists, and otherwise replace by the CPU."""
    return _VIDEO_ACCELERATOR.fullmatch(path) is not None


def is_gpu_device(name: str) -> bool:
    """Whether this path or CDI name is a GPU for computing."""
    return _GPU_DEVICE.fullmatch(name) is not None


def is_engine_path(path: str) -> bool:
    """Whether this is where a container engine keeps its state, or containerd's socket."""
    return any(each.fullmatch(path) for each in (_ENGINE, _ENGINE_DATA))


def is_guest_device(path: str) -> bool:
    """Whether every container has this device."""
    return _GUEST_DEVICES.fullmatch(path) is not None


def host_dependency(source: HostPath, target: str) -> str:
    """Return why a mount makes sense only on a Docker host, or an empty string."""
    # An unset variable can turn any path into / or /etc.
    path = "" if source.is_unset or source.is_local else str(source.path)
    if is_engine_path(path) or _ENGINE.fullmatch(target):
        return "of a container engine, there is only the read-only Docker API"
    if target.endswith((".sock", ".socket")):
        return "a socket of the host needs an absolute path outside the project, and an app on the host"
    return "a VM cannot see its host's system or devices" if _HOST.fullmatch(path) else ""


def content_of(path: Path) -> Content:
    """Look at a path on this machine."""
    try:
        mode = path.stat().st_mode
        if not stat.S_ISDIR(mode):
            return (
                Content.SPECIAL if not stat.S_ISREG(mode) else Content.FILE if os.access(path, os.R_OK) else Content.UNREADABLE
            )
        with os.scandir(path) as entries:
            return Content.EMPTY if all(entry.name in PLACEHOLDERS for entry in entries) else Content.DIRECTORY
    except (FileNotFoundError, NotADirectoryError):
        return Content.ABSENT
    except (OSError, ValueError):
        return Content.UNREADABLE


def is_placeholder(path: Path, confinement: Confinement | None) -> bool:
    """Whether a project may mount a path outside its confinement, because it gets only an empty volume for it."""
    if confinement is None or confinement.allows(path):
        return False
    return os.path.realpath(path) in confinement.placeholders or content_of(path) is Content.ABSENT


def is_data_file(path: Path, target: str) -> bool:
    """Whether a file looks like a service's store. An empty one was created so that Docker mounts no directory."""
    if _DATA_FILE.fullmatch(path.name) or _DATA_FILE.fullmatch(posixpath.basename(target)):
        return True
    try:
        with open_user_file(path, hint="") as file:
            return file.read(len(_SQLITE_MAGIC)) in (b"", _SQLITE_MAGIC)
    except UsageError:
        # Copying it will report that.
        return False


def is_live_file(path: Path, target: str) -> bool:
    """Whether programs keep writing to a file, so that a reader's copy would soon be outdated."""
    return path.suffix == ".log" or is_data_file(path, target)
