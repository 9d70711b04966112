"""What a container uses outside its VM: volumes on a NAS, and serial devices of its node."""

from __future__ import annotations

import re
from typing import Annotated, Literal

import msgspec

from formation.core.codec import encode, sha256
from formation.core.model.workload.host.access import PERMISSION_LENGTH_MAX, STORAGE_PREFIX

# Each takes one of the commands that a container's agent can run at once.
SERIAL_DEVICE_COUNT_MAX = 4
NAS_OPTION_COUNT_MAX = 48
# fsconfig(2) takes no longer name or value.
NAS_OPTION_SIZE_MAX_BYTES = 255
NFS_VERSION = re.compile(r"(?:(?:nfs)?vers=|v)([234])(\.\d)?")
"""The mount option."""

_Text = Annotated[str, msgspec.Meta(pattern=r"\A[^\x00-\x1f\x7f]{0,255}\Z")]
_Path = Annotated[str, msgspec.Meta(pattern=r"\A/[^\x00-\x1f\x7f]+\Z", max_length=PERMISSION_LENGTH_MAX)]


class NasVolume(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """An NFS export or a CIFS share. Its mount options may have a password, and are in `PrivateConfig.nas_options`."""

    name: _Text
    """Its key in the Compose file."""
    protocol: Literal["nfs3", "nfs4", "cifs"]
    server: Annotated[str, msgspec.Meta(pattern=r"\A[a-z0-9_][a-z0-9_.-]{0,252}\Z")]
    port: Annotated[int, msgspec.Meta(ge=1, le=65535)]
    export: _Text
    """Its path on the server, which for CIFS begins with the share."""

    @property
    def source(self) -> str:
        """The export as mount(8) writes it."""
        return f"//{self.server}{self.export}" if self.protocol == "cifs" else f"{self.server}:{self.export}"

    @property
    def permission(self) -> str:
        """What its node must allow the app. NFS 3 also uses a port that its server chooses."""
        return STORAGE_PREFIX + self.server + ("" if self.protocol == "nfs3" else f":{self.port}")

    @property
    def guest_name(self) -> str:
        """Its name among the volumes of the app VM."""
        return f"nas.{sha256(encode((self.name, self.source, self.port))).hex()[:12]}"


class NasMount(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """Where a container has a volume of a NAS."""

    volume: NasVolume
    path: _Path
    subpath: _Text = ""
    is_read_only: bool = False


class SerialDevice(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A serial port of the node in a container."""

    source: _Path
    """Its path on the node, which is also the permission to use it."""
    path: _Path
