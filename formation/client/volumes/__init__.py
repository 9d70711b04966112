"""Named volumes, which belong to an account and outlive the VMs that use them. See docs/reference/volumes.md."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Any

from formation.api.disks import LIST_DISKS, RetainedDisks
from formation.api.node import LIST_NODES
from formation.api.volumes import GET_VOLUME, LIST_VOLUMES, ShownVolume
from formation.client.intents import network_id_of, sign_and_submit
from formation.client.node import Client
from formation.client.polling import poll
from formation.core.errors import ConflictError, FormationError, NotFoundError, QuorumError, UsageError

if TYPE_CHECKING:
    from formation.client.keystore import Signer
    from formation.core.event import Event
    from formation.core.spec import VolumeSpec

# A release waits for a guest's shutdown, or for a last point.
RELEASE_TIMEOUT_S = 120.0
TRANSFER_NAME = "volume-transfer"
"""The name of the image that mounts a detached volume for an import or export. Its VM is `volume-transfer-VOLUME`."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Volume:
    """A volume's state at the time of the request."""

    id: str
    name: str
    owner: str
    is_named: bool
    """False: the volume belongs to its VM, and is deleted with it."""
    size_gib: int
    is_growing: bool = False
    """Whether it grows as it fills, so that `size_gib` is only a minimum."""
    state: str
    vm_id: str
    """The VM to which it is attached; empty: none."""
    node: str
    """The name of the node that has its data; empty: none."""
    record: ShownVolume = field(repr=False, compare=False)
    """The full API record."""

    def mounted_at(self, path: str = "", *, is_read_only: bool = False) -> VolumeSpec:
        """Return the entry for a VM's `volumes`. The default path is `/mnt/NAME`. Raises `UsageError` for an invalid one."""
        from msgspec.structs import replace

        from formation.core.spec import VolumeSpec, check_volumes

        spec = VolumeSpec(name=self.name, size_gib=self.size_gib, path=path or f"/mnt/{self.name}", is_read_only=is_read_only)
        check_volumes((spec,))
        return replace(spec, is_growing=True) if self.is_growing else spec


class Volumes:
    """The cluster's volumes. Methods that change one wait until the cluster has decided, and return its new state."""

    def __init__(self, api: Client, find_signer: Callable[[], Signer]) -> None:
        self._api = api
        self._find_signer = find_signer

    def list(self) -> tuple[Volume, ...]:
        """List the volumes of all accounts, including those that belong to a VM."""
        return tuple(map(_volume_of, self._api.fetch(LIST_VOLUMES)))

    def get(self, name: str) -> Volume:
        """Find one of this account's named volumes by its name here or in Docker, or any volume by id.

        Raises:
          NotFoundError: there is no such volume.
          ConflictError: several volumes have that name in Docker.
        """
        from formation.compose.names import find_volume_name

        volumes = self.list()
        if found := next((volume for volume in volumes if volume.id == name), None):
            return found
        account = self._find_signer().account_id
        stored = find_volume_name(name, {volume.name for volume in volumes if volume.owner == account})
        own = [volume for volume in volumes if (volume.owner, volume.name) == (account, stored)]
        if found := next((volume for volume in own if volume.is_named), None):
            return found
        if own:
            raise _not_named(NotFoundError, own[0])
        raise NotFoundError(f"there is no volume named {name[:64]!r}", hint=f"formation volume create {name[:64]} 10GiB")

    def create(self, name: str, size_gib: int | None = None) -> Volume:
        """Create a named volume. It takes no space until a VM uses it. Without a size, it grows as it fills.

        Raises:
          UsageError, ConflictError: the name is invalid or taken, or a member is older than 0.2.0; without a size, than 0.3.0.
        """
        from formation.core.event.volumes import VolumeCreated

        self._submit(VolumeCreated(name=name, **size_fields(size_gib)), self._find_signer().account_id)
        return self.get(name)

    def keep(self, vm_id: str, name: str) -> Volume:
        """Turn one of a VM's own volumes into a named volume. It stays attached."""
        from formation.core.event.volumes import VolumeKept

        self._submit(VolumeKept(name=name), vm_id)
        return self.get(name)

    def attach(self, name: str, vm_id: str, path: str = "", *, is_read_only: bool = False) -> Volume:
        """Attach a named volume to a VM, at `path` or `/mnt/NAME`. The VM's node mounts it shortly afterwards.

        Raises:
          ConflictError: the volume is attached or not released yet, or the VM is on another node.
        """
        from formation.core.event.volumes import VolumeAttached

        volume = self._named(name)
        return self._change(volume, VolumeAttached(volume=volume.mounted_at(path, is_read_only=is_read_only)), vm_id)

    def detach(self, name: str) -> Volume:
        """Detach a named volume from its VM, if it has one. `wait_released` waits until another VM can have it."""
        from formation.core.event.volumes import VolumeDetached

        volume = self._named(name)
        # Each container loses its mount, and the app VM loses the volume with the last of them.
        user_ids = [each["vm_id"] for each in volume.record.get("services", ())] or [volume.vm_id]
        for vm_id in filter(None, user_ids):
            volume = self._change(volume, VolumeDetached(name=volume.name), vm_id)
        return volume

    def wait_released(self, name: str, *, timeout_s: float = RELEASE_TIMEOUT_S) -> Volume:
        """Wait until the volume's last VM has released it.

        Raises:
          QuorumError: the timeout expired.
        """
        for volume in poll(partial(self._refresh, self.get(name)), timeout_s=timeout_s):
            if volume.state != "releasing":
                return volume
        cause = "its last VM still uses it" if volume.record["is_node_up"] else "that node is unreachable"
        raise QuorumError(
            f"{volume.node} has not released volume {volume.name}: {cause}", hint=f"formation volume show {volume.name}"
        )

    def grow(self, name: str, size_gib: int | None = None) -> Volume:
        """Enlarge a volume, whether or not it is attached. Without a size, it grows as it fills from now on."""
        from formation.core.event import VolumeGrown
        from formation.core.event.volumes import VolumeResized

        volume = self.get(name)
        size = size_fields(size_gib, has_gib=volume.size_gib)
        if volume.vm_id:
            return self._change(volume, VolumeGrown(name=volume.name, **size), volume.vm_id)
        return self._change(volume, VolumeResized(volume_id=volume.id, **size), volume.owner)

    def recover(self, name: str, node_id: str) -> Volume:
        """Give up the volume's file, which is retained. The next VM runs on this node, and gets the volume's newest copy.

        For a volume that is already one of a VM's disks, this only gives the node the keys of that copy.

        Raises:
          NotFoundError: the volume has no copy.
          DeniedError: this account's key does not open the copy, or the volume is restricted to other nodes.
        """
        from formation.client.copies import set_of
        from formation.client.copies.keys import send_keys
        from formation.client.copies.resolver import Resolver
        from formation.core.event.volumes import VolumeRecovered

        volume = self._named(name)
        backups, _ = Resolver(self._api, volume.owner).point_of_volume(volume.record)
        # The keys go first, so that the file is not given up for a copy that cannot be read.
        send_keys(self._api, set_of(backups), node_id, self._find_signer().key)
        if volume.state == "attached":
            return volume
        return self._change(volume, VolumeRecovered(volume_id=volume.id, node_id=node_id), volume.owner)

    def recovery_node(self, volume: Volume) -> str:
        """Return the id of the best node for `recover`: a holder of the copy, if one can run VMs. Raises `ConflictError`."""
        from formation.core.linux.architecture import AMD64
        from formation.core.spec.architectures import offered_architecture

        row = volume.record
        architecture = row.get("architecture", AMD64.name)
        nodes = [
            node
            for node in self._api.fetch(LIST_NODES)
            if node["live"]
            and node["hypervisor"]
            and node["cordon"] == "open"
            and offered_architecture(node.get("labels", {})) == architecture
            and node["node_id"] in (row["only_on"] or (node["node_id"],))
        ]
        if not nodes:
            raise ConflictError(
                f"no reachable node may run a VM with volume {volume.name}, which is from {architecture}",
                hint="formation node list",
            )
        holders = row["copy"]["holders"] if row["copy"] else ()
        best = min(nodes, key=lambda node: (node["node_id"] == row["node_id"], node["name"] not in holders, node["name"]))
        return best["node_id"]

    def orphans(self) -> tuple[RetainedDisks, ...]:
        """List this account's retained disks whose VM or volume the cluster has forgotten, the newest first."""
        query = {"orphans_of": self._find_signer().account_id}
        try:
            rows = self._api.fetch(LIST_DISKS, query=query)["disks"]
        except UsageError:
            # Nodes before 0.3.0 reject the parameter.
            return ()
        return tuple(sorted(rows, key=lambda row: -row["written_ms"]))

    def recover_from_disk(self, name: str, disk_id: str) -> Volume:
        """Give a detached or forgotten volume the file of that name in retained disks. Its present file is retained.

        Raises:
          NotFoundError: this account has no such disks with that volume.
          ConflictError: the volume is attached, or the disks are those of a VM that the cluster knows.
        """
        from formation.core.event.volumes import RestoredVolume, VolumesRestored
        from formation.core.spec import GROWING_DISK_GIB

        owner, rows = self._find_signer().account_id, self._api.fetch(LIST_DISKS)["disks"]
        rows = [row for row in rows if (row["id"], row["owner"]) == (disk_id, owner) and name in row["disks"]]
        if len(rows) != 1:
            message = (
                f"{'more than one' if rows else 'no'} reachable node has disks {disk_id[:40]!r} with your volume {name[:64]!r}"
            )
            raise NotFoundError(message, hint="formation disk list")
        (row,) = rows
        if row["vm_id"] and all(each["id"] != disk_id for each in self.orphans()):
            raise ConflictError(f"{disk_id} has the disks of a whole VM", hint=f"formation vm recover VM --disk {disk_id}")
        if name not in row.get("sizes_gib", ()):
            raise ConflictError("--disk needs version 0.3.0 on every node", hint="formation node list shows the versions")
        known = next(
            (each.record for each in self.list() if (each.owner, each.name, each.is_named) == (owner, name, True)), None
        )
        if known is not None and known["disk_id"] == disk_id:
            return self.get(name)
        size_gib, only_on = max(1, row["sizes_gib"][name]), tuple(known["only_on"]) if known else ()
        # The file does not say whether its volume grew. One that did would no longer fit at the size of its file.
        is_growing = known.get("is_growing") if known else size_gib >= GROWING_DISK_GIB
        size = size_fields(None if is_growing else size_gib)
        restored = RestoredVolume(name=name, **size, node_id=row["node_id"], only_on=only_on, disk_id=disk_id)
        self._submit(VolumesRestored(volumes=(restored,)), owner)
        return self.get(name)

    def recover_empty(self, name: str) -> Volume:
        """Give up the volume's file, which is retained, and its copy. A VM that lacks the file gets an empty volume."""
        from formation.core.event.volumes import VolumeRecovered

        volume = self._named(name)
        return self._change(volume, VolumeRecovered(volume_id=volume.id), volume.owner)

    def remove(self, name: str) -> None:
        """Delete a named volume and its data. An unreachable node deletes the file when it returns.

        Raises:
          ConflictError: the volume is attached.
        """
        from formation.core.event.volumes import VolumeDeleted

        volume = self._named(name)
        self._submit(VolumeDeleted(volume_id=volume.id), volume.owner)

    def _named(self, name: str) -> Volume:
        volume = self.get(name)
        if not volume.is_named:
            raise _not_named(ConflictError, volume)
        return volume

    def _refresh(self, volume: Volume) -> Volume:
        return _volume_of(self._api.fetch(GET_VOLUME, volume.id))

    def _change(self, volume: Volume, event: Event, object_id: str) -> Volume:
        self._submit(event, object_id)
        return self._refresh(volume)

    def _submit(self, event: Event, object_id: str) -> None:
        sign_and_submit(self._api, self._find_signer(), network_id_of(self._api), event, object_id)


def size_fields(size_gib: int | None, *, has_gib: int = 1) -> dict[str, Any]:
    """Return the fields that give a volume this size, or let it grow from the size that it has if that is None."""
    return {"size_gib": has_gib, "is_growing": True} if size_gib is None else {"size_gib": size_gib}


def _volume_of(record: ShownVolume) -> Volume:
    fields: dict[str, Any] = {key: record[key] for key in ("name", "owner", "is_named", "size_gib", "state", "vm_id", "node")}
    return Volume(id=record["volume_id"], **fields, is_growing=record.get("is_growing", False), record=record)


def _not_named(kind: type[FormationError], volume: Volume) -> FormationError:
    vm, name = volume.record["vm"], volume.name
    return kind(
        f"volume {name} belongs to {vm}, and is not a named volume", hint=f"make it one: formation volume keep {vm} {name}"
    )
