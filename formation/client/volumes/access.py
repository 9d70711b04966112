"""Gets a guest that has a volume mounted: the volume's own VM, or a temporary one if it is detached."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any

import msgspec

from formation.api.backups import GET_BACKUPS
from formation.api.node import GET_STATUS, LIST_NODES, ShownNode
from formation.api.vms import GET_VM, LIST_VMS, ShownVm
from formation.api.volumes import holder_id
from formation.client.backups.api import Backups
from formation.client.images.lookup import needs_of_new_vm
from formation.client.images.operations import build_formfile
from formation.client.images.session import ImageSession
from formation.client.intents import network_id_of, sign_and_submit
from formation.client.keystore import Signer
from formation.client.node import Client
from formation.client.trees.channel import Connect, connector, open_channel
from formation.client.trees.progress import Meter
from formation.client.vm_request import desire_of, request_of
from formation.client.vms import maintenance
from formation.client.vms.condition import is_one_off
from formation.client.vms.growing_disks import with_growing_root
from formation.client.vms.updates import spec_of
from formation.client.vms.waiting import await_vm
from formation.client.volumes import TRANSFER_NAME, Volume, Volumes
from formation.core.errors import ConflictError, FormationError, NotFoundError
from formation.core.event import Event, VmDeleted
from formation.core.model.copies import CopyPolicy
from formation.core.own_names import own_name
from formation.core.spec import Desired, VmPhase
from formation.core.spec.mounts import mounted_at

# Beyond the service's own stop timeout: the guest's last writes, and its node's report.
STOP_TIMEOUT_S = 180.0
_CONTEXT = Path(__file__).parent / "image"
_MOUNT_PATH = "/volume"


class Access:
    """One command's access to one volume."""

    def __init__(self, api: Client, signer: Signer, volume: Volume, meter: Meter, on_warning: Callable[[str], None]) -> None:
        self._api, self._signer, self._volume, self._meter, self._warn = api, signer, volume, meter, on_warning
        self._volumes = Volumes(api, lambda: signer)
        self._temporary_name = f"{TRANSFER_NAME}-{volume.name}"
        self.vm = self._read(holder_id(volume.record)) if volume.vm_id else None
        """The VM that has the volume. A killed command may have left its temporary one."""

    @property
    def is_temporary(self) -> bool:
        """Whether the guest is, or will be, a temporary one."""
        return self.vm is None or (spec_of(self.vm).name, spec_of(self.vm).image_name) == (self._temporary_name, TRANSFER_NAME)

    def users(self) -> list[ShownVm]:
        """Return the volume's VM, and before it those that mount that VM's volumes through the network.

        In an app VM, only the containers that mount the volume use it.
        """
        if self.vm is None or self.is_temporary:
            return []
        if spec_of(self.vm).is_app_vm:
            return [self._read(each["vm_id"]) for each in self._volume.record.get("services", ())]
        name = spec_of(self.vm).name
        own = [row for row in self._api.fetch(LIST_VMS) if row["owner"] == self.vm["owner"]]
        clients = [row for row in own if _mounts_from(row, name)]
        return [*clients, self.vm]

    def connect_live(self) -> Connect:
        """Connect to the volume's VM as it is."""
        return connector(self._api, self._signer, holder_id(self._volume.record), self._mount_path())

    @contextmanager
    def opened(self, *, may_write: bool, node: str = "") -> Iterator[Connect]:
        """Yield the connection to the volume in a `guest`."""
        with self.guest(may_write=may_write, node=node) as (vm_id, path):
            yield connector(self._api, self._signer, vm_id, path)

    @contextmanager
    def guest(self, *, may_write: bool, node: str = "") -> Iterator[tuple[str, str]]:
        """Yield the id of a running VM with the volume, and its path there. What this boots or creates is gone afterwards.

        Args:
          node: the name of the node for a volume that is on none yet.
        """
        with ExitStack() as stack:
            vm_id, path = holder_id(self._volume.record), self._mount_path()
            if self.is_temporary:
                vm_id, path = stack.enter_context(self._temporary(may_write=may_write, node=node)), _MOUNT_PATH
            self._meter.begin("booting a guest without its service")
            stack.enter_context(maintenance.opened(self._api, self._signer, vm_id, on_tick=self._tick))
            yield vm_id, path

    def stop(self, vms: Sequence[ShownVm]) -> None:
        """Stop VMs one after the other."""
        for vm in vms:
            spec = spec_of(vm)
            self._meter.begin(f"stopping {own_name(spec.name)}")
            self._submit(desire_of(self._read(vm["vm_id"]), Desired.STOPPED), vm["vm_id"])
            timeout_s = STOP_TIMEOUT_S + ((spec.process and spec.process.stop_timeout_s) or 0)
            await_vm(self._api, vm["vm_id"], _is_resting, what="has not stopped", timeout_s=timeout_s, on_tick=self._tick)

    def start(self, vms: Sequence[ShownVm]) -> None:
        """Ask for VMs that `stop` has stopped to run again. A one-off has ended with that stop."""
        for vm in reversed(vms):
            if not is_one_off(vm):
                self._submit(desire_of(self._read(vm["vm_id"]), Desired.RUNNING), vm["vm_id"])

    @contextmanager
    def _temporary(self, *, may_write: bool, node: str) -> Iterator[str]:
        if self.vm is not None:
            self._remove_leftover(self.vm)
        self._meter.begin("preparing a temporary VM")
        request = self._request(self._volumes.wait_released(self._volume.id), may_write=may_write, node=node)
        try:
            yield (vm_id := self._submit(request, ""))
            if may_write:
                self._take_point(vm_id)
        finally:
            # An interruption may have hidden the result of the request.
            with suppress(NotFoundError):
                if (now := self._volumes.get(self._volume.id)).record["vm"] == self._temporary_name:
                    self._submit(VmDeleted(), now.vm_id)
        self._volumes.wait_released(self._volume.id)

    def _remove_leftover(self, vm: ShownVm) -> None:
        """Delete the temporary VM of a command that was killed. That of one which is at work holds the volume's lock."""
        if maintenance.is_open(vm):
            with open_channel(self.connect_live(), self._meter, may_write=True) as channel:
                channel.wait()
        self._submit(VmDeleted(), vm["vm_id"])

    def _request(self, volume: Volume, *, may_write: bool, node: str) -> Event:
        """The VM has the volume's restriction, which would otherwise be lost, and the copies that the volume has had."""
        session = ImageSession(self._api, lambda: self._signer)
        nodes, copy = self._api.fetch(LIST_NODES), volume.record["copy"]
        where: dict[str, Any] = {
            "named_volumes": (volume.name,),
            "only_on": volume.record["only_on"],
            "require": self._placement(volume, nodes, node),
        }
        session = session.needing(needs_of_new_vm(session, where))
        image = build_formfile(session, _CONTEXT, on_line=self._tick)
        policy = CopyPolicy() if volume.state == "new" else None
        if copy is not None:
            policy = msgspec.convert(self._api.fetch(GET_BACKUPS, copy["set_id"])["policy"], CopyPolicy)
        request = request_of(
            image,
            name=self._temporary_name,
            desired=Desired.STOPPED,
            volumes=(volume.mounted_at(_MOUNT_PATH, is_read_only=not may_write),),
            copies=policy if may_write else None,
            **where,
        )
        return with_growing_root(request, nodes)

    def _placement(self, volume: Volume, nodes: Sequence[ShownNode], wanted: str) -> dict[str, str]:
        """A new volume goes to the connected node if that can run VMs, because the files are nearest to it."""
        usable = {row["name"]: row["node_id"] for row in nodes if row["live"] and row["hypervisor"] and row["cordon"] == "open"}
        if volume.node and not volume.record["is_node_up"]:
            raise ConflictError(f"volume {volume.name} is on {volume.node}, which is unreachable", hint="formation node list")
        if wanted and wanted not in usable:
            raise NotFoundError(f"no node named {wanted[:64]!r} can run a VM now", hint="formation node list")
        if wanted or volume.node or volume.record["only_on"]:
            return {"node": wanted} if wanted else {}
        own = self._api.fetch(GET_STATUS)["node"]["id"]
        return next(({"node": name} for name, node_id in usable.items() if node_id == own), {})

    def _take_point(self, vm_id: str) -> None:
        if (policy := spec_of(self._read(vm_id)).copies) is None or not policy.count:
            return
        self._meter.begin("backing up the volume")
        try:
            Backups(self._api, lambda: self._signer).take_point(vm_id, on_progress=self._tick)
        except FormationError as exc:
            self._warn(f"the volume's copy lacks the import until a VM uses it: {exc.message}")

    def _mount_path(self) -> str:
        """Return where the guest has the whole volume. The volume's record says only where the service sees its files."""
        return _MOUNT_PATH if self.vm is None else mounted_at(spec_of(self.vm), self._volume.name)

    def _tick(self, *_: object) -> None:
        self._meter.tick()

    def _read(self, vm_id: str) -> ShownVm:
        return self._api.fetch(GET_VM, vm_id)

    def _submit(self, event: Event, object_id: str) -> str:
        return sign_and_submit(self._api, self._signer, network_id_of(self._api), event, object_id)


def is_active(vm: ShownVm) -> bool:
    """Whether a VM's service runs, or is meant to. A job that has ended is not."""
    spec = spec_of(vm)
    has_ended = spec.job is not None and not spec.job.schedule and _is_resting(vm)
    return spec.desired is not Desired.STOPPED and not spec.is_in_maintenance and not has_ended


def _is_resting(vm: ShownVm) -> bool:
    is_current = vm["status"]["generation"] == vm["spec"]["generation"] or not vm.get("placement")
    return is_current and vm["phase"] in (VmPhase.STOPPED, VmPhase.FAILED)


def _mounts_from(vm: ShownVm, server: str) -> bool:
    """Whether a VM mounts a volume of the VM with this name through the network."""
    mounts = (vm["spec"].get("guest") or {}).get("shared", ())
    return any(mount["server"] == server for mount in mounts)
