"""This node's sharing policy (`sharing.json`). It is in force whether or not the cluster's version lets the node publish it."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from heapq import nlargest
from pathlib import Path

import msgspec
import trio

from formation.core.errors import FormationError
from formation.core.event import NodeSharingSet
from formation.core.files.formats import encode_file, read_file
from formation.core.ids import NodeId
from formation.core.model.sharing import OPEN_POLICY, UNUSED_DISK_COUNT_MAX, Sharing, SharingPolicy, UnusedDisk
from formation.state.change_feed import Level
from formation.vmm.dependencies import State
from formation.vmm.hypervisor.process.vm_directory import write_durably

# An event normally appears in this node's own state within milliseconds.
RESEND_AFTER_S = 60.0
_FILE_NAME = "sharing.json"
_FIX = "restore the file, or remove it to allow all accounts and permit all evicted VMs"


class LocalSharing:
    """The policy file, cached in memory. Raises `UnreadableFileError` if it exists but cannot be read."""

    def __init__(self, *, node_id: NodeId, state: State, data_dir: Path) -> None:
        self._node_id = node_id
        self._state = state
        self._path = data_dir / _FILE_NAME
        self._lock = trio.Lock()
        self._sent: Sharing | None = None
        self._sent_s = 0.0
        self.current = Sharing(policy=read_file(self._path, SharingPolicy, fix=_FIX) or OPEN_POLICY)
        self.publish_error = ""
        """Why the last attempt to publish failed; empty if it did not."""

    @property
    def is_published(self) -> bool:
        """Whether other nodes can know the policy."""
        return self._state.view.sharing(self._node_id).policy == self.current.policy

    def evicted(self) -> Collection[str]:
        """Return the ids of the VMs that the operator has evicted."""
        return self.current.policy.evicted

    async def update(self, change: Callable[[SharingPolicy], SharingPolicy]) -> None:
        """Change the policy durably. On `HostError` the previous one stays in force."""
        with trio.CancelScope(shield=True):
            async with self._lock:
                policy = change(self.current.policy)
                await trio.to_thread.run_sync(write_durably, self._path, encode_file(policy))
                self.current = msgspec.structs.replace(self.current, policy=policy)

    def set_unused_disks(self, disks: Mapping[str, UnusedDisk]) -> None:
        """Replace the disks that count against accounts besides those of their VMs."""
        if disks != self.current.unused_disks:
            self.current = msgspec.structs.replace(self.current, unused_disks=dict(disks))

    def publish(self) -> None:
        """Publish a copy if the state has another one. Does not wait; call it regularly."""
        view, disks = self._state.view, self.current.unused_disks
        largest = dict(nlargest(UNUSED_DISK_COUNT_MAX, sorted(disks.items()), key=lambda item: item[1].size_mib))
        sharing = Sharing(policy=self.current.policy, unused_disks=largest)
        is_shown = view.sharing(self._node_id, Level.OBSERVED) == sharing
        is_on_its_way = self._sent == sharing and trio.current_time() < self._sent_s + RESEND_AFTER_S
        self.publish_error = ""
        if (is_shown and self._sent in (None, sharing)) or is_on_its_way:
            return
        if view.node(self._node_id) is None:
            self.publish_error = "this node is not a member of the cluster yet"
            return
        try:
            self._state.append_event_nowait(NodeSharingSet(sharing=sharing), self._node_id)
        except FormationError as exc:
            self.publish_error = exc.message
        else:
            self._sent, self._sent_s = sharing, trio.current_time()
