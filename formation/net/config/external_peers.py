"""External devices on the mesh: an account's laptops and phones, which run no node.

A device has a WireGuard tunnel to one node, its gateway. Other nodes treat it as a VM on that node, with its own address and
the same access rules.

**Gateway.** There is only one, because WireGuard routes an address to a single peer. It is the node that issued the invitation,
at the address where the invitation was redeemed. The owner must trust it: it can impersonate the device and read its traffic,
as with a VM that it runs. To change the gateway, invite the device again at another node.

**Invitation.** An invitation is a new key pair. The owner signs a `Device` statement that lets this key register a tunnel key
until a deadline, and the device sends its tunnel's public key to the gateway in a request signed with it. Rules: (1) only the
first tunnel key is accepted, and repeating it is idempotent, because the response may be lost; (2) leaving uses up the
invitation; (3) when the owner revokes the statement, all nodes drop the device, whatever the gateway does. Only the gateway
stores the tunnel key, so nodes cannot disagree about it.

**Addresses.** The IPv6 address is derived from the owner, the network and the device name, so it survives a new invitation. The
replicated state assigns the IPv4 address. The gateway records which one the device has put in its configuration, because DNS
must not lead a device to IPv4 addresses that it cannot reach.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from dataclasses import KW_ONLY, dataclass
from functools import lru_cache
from ipaddress import IPv4Address
from pathlib import Path
from typing import Annotated

import msgspec
import structlog
import trio

from formation.core.crypto.wireguard_key import is_tunnel_key
from formation.core.errors import ConflictError, DeniedError, HostError, UsageError
from formation.core.files.atomic_write import holds, replace_durably
from formation.core.files.formats import encode_file, read_list
from formation.core.ids import AccountId, NodeId, VmId
from formation.core.model.vm_networks import Device, device_id_at
from formation.core.spec import MEMORY_MIB_MIN, Placement, VmPhase, VmRecord, VmSpec, VmStatus
from formation.net.config.acl import Networks

log = structlog.get_logger(__name__)

# Per gateway: all devices of some dozen accounts. A tunnel uses a few hundred kilobytes in wireguard-go.
JOINED_COUNT_MAX = 1024
# Each mesh reconciliation converts the devices of all accounts.
_KNOWN_COUNT = 4096
_NEW_HINT = "create a new invitation: formation net invite"


def device_id(device: Device) -> VmId:
    """Return a device's id in the VM id space."""
    found = device_id_at(f"{device.network.account}/{device.key}")
    assert found is not None
    return found


@lru_cache(maxsize=_KNOWN_COUNT)
def record_of_device(device: Device) -> VmRecord:
    """Represent a device as a VM that is placed on its gateway."""
    return VmRecord(
        vm_id=device_id(device),
        owner=device.network.account,
        trace_id="",
        created_ms=0,
        spec=VmSpec(
            name=device.name,
            image="",
            image_name="",
            vcpus=1,
            memory_mib=MEMORY_MIB_MIN,
            disk_gib=1,
            networks=(device.network.name,),
        ),
        placement=Placement(node_id=device.gateway, why="", hlc=0, fence=(0, 0), expires_ms=1),
        status=VmStatus(phase=VmPhase.RUNNING),
    )


class Joined(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """A redeemed invitation, stored as one JSON object in the gateway's file."""

    invitation: str
    """AccountId."""
    tunnel: Annotated[bytes, msgspec.Meta(max_length=32)]
    """Curve25519 public key; empty once the device has left."""
    expires_s: int
    """The invitation's expiry time. Until then, this record prevents its reuse."""
    ipv4: str = ""
    """The IPv4 address in the device's configuration; empty if it has none."""


@dataclass(eq=False, repr=False)
class Devices:
    """The devices that have joined through this node."""

    path: Path
    """The file that stores them."""
    _: KW_ONLY
    node_id: NodeId
    networks: Networks
    serves: Callable[[AccountId], bool]
    """Returns whether this node serves an account."""
    now_s: Callable[[], int]
    """Returns the seconds since the Unix epoch."""
    on_change: Callable[[], None]
    """Called after each change."""

    def __post_init__(self) -> None:
        self._lock = trio.Lock()
        fix = "revoke this node's unexpired device invitations, remove the file, and invite the devices again"
        self._joined = {each.invitation: each for each in read_list(self.path, "joined", Joined, fix=fix)}

    def invited(self, invitation: str) -> Device | None:
        """Return the device that an invitation key is currently valid for on this node."""
        device = self.networks.device(invitation)
        return device if device is not None and self._is_own(device) else None

    def tunnels(self) -> Mapping[str, bytes]:
        """Return the tunnel public key of each joined, unrevoked device, by device id."""
        return {device_id(device): tunnel for device in self._own() if (tunnel := self.tunnel_of(device))}

    def tunnel_of(self, device: Device) -> bytes:
        """Return a device's tunnel public key, or b"" if it has not joined or has left."""
        joined = self._joined.get(device.invitation)
        return joined.tunnel if joined is not None else b""

    def configured_ipv4(self, owner_id: str, assigned: IPv4Address | None) -> IPv4Address | None:
        """Return `assigned` if the id is that of a device whose configuration has this address."""
        if assigned is None:
            return None
        devices = (self.invited(each.invitation) for each in self._joined.values() if each.ipv4 == str(assigned))
        return assigned if any(device is not None and device_id(device) == owner_id for device in devices) else None

    def has_left(self, device: Device) -> bool:
        """Return whether a device has left."""
        return device.invitation in self._joined and not self.tunnel_of(device)

    async def join(self, invitation: str, tunnel: bytes, *, ipv4: IPv4Address | None = None) -> Device:
        """Redeem an invitation. Idempotent for the same tunnel key.

        Args:
          invitation: the key that signed the request.
          tunnel: a Curve25519 public key.
          ipv4: the address that the device configures.

        Raises:
          UsageError: the tunnel key is invalid.
          DeniedError: the invitation is invalid, revoked or expired.
          ConflictError: the invitation was already used, or this node has too many devices.
          HostError: the file cannot be written.
        """
        if not is_tunnel_key(tunnel):
            raise UsageError("key is not a valid WireGuard public key", hint="pass 32 bytes in base64, as printed by wg pubkey")
        text = "" if ipv4 is None else str(ipv4)
        async with self._lock:
            device = self._find(invitation)
            before = self._joined.get(invitation)
            if before is not None:
                if before.tunnel != tunnel:
                    raise ConflictError("this invitation has already been used", hint=_NEW_HINT)
                if before.ipv4 != text:
                    await self._write({**self._joined, invitation: msgspec.structs.replace(before, ipv4=text)})
                return device
            if self.now_s() >= device.expires_s:
                raise DeniedError("this invitation has expired", hint=_NEW_HINT)
            kept = self._kept()
            if len(kept) >= JOINED_COUNT_MAX:
                raise ConflictError(
                    f"cannot add the device: this node already has {len(kept)} devices",
                    hint="invite the device at another node",
                )
            joined = Joined(invitation=invitation, tunnel=tunnel, expires_s=device.expires_s, ipv4=text)
            await self._write({**kept, invitation: joined})
            log.info("device.joined", device=device.name, network=device.network.name, account=device.network.account)
            return device

    async def leave(self, invitation: str) -> Device:
        """Remove a device. Idempotent.

        Raises:
          DeniedError: the invitation is invalid or revoked.
          HostError: the file cannot be written.
        """
        async with self._lock:
            device = self._find(invitation)
            if not self.has_left(device):
                left = Joined(invitation=invitation, tunnel=b"", expires_s=device.expires_s)
                await self._write({**self._kept(), invitation: left})
                log.info("device.left", device=device.name, network=device.network.name, account=device.network.account)
            return device

    def _own(self) -> Iterator[Device]:
        return filter(self._is_own, self.networks.devices())

    def _is_own(self, device: Device) -> bool:
        return device.gateway == self.node_id and self.serves(AccountId(device.network.account))

    def _find(self, invitation: str) -> Device:
        device = self.invited(invitation)
        if device is None:
            raise DeniedError("invitation is invalid or no longer valid", hint=_NEW_HINT)
        return device

    def _kept(self) -> dict[str, Joined]:
        """Return the records to keep. A revoked invitation is kept until it expires, because it could be reissued."""
        wanted, now_s = {device.invitation for device in self._own()}, self.now_s()
        return {key: joined for key, joined in self._joined.items() if key in wanted or now_s < joined.expires_s}

    async def _write(self, joined: dict[str, Joined]) -> None:
        data = encode_file({"joined": [joined[key] for key in sorted(joined)]})
        try:
            await trio.to_thread.run_sync(replace_durably, self.path, data)
        except OSError as exc:
            # The file may have been replaced despite the error, and would then be read after a restart.
            self._joined = joined if holds(self.path, data) else self._joined
            raise HostError(f"cannot write {self.path.name}: {exc.strerror}", hint="check that the disk is not full") from exc
        self._joined = joined
        self.on_change()
