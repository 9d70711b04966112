"""Keeps this node's advertised record and its vote for the IPv4 range current while the node runs."""

from __future__ import annotations

import platform
from collections.abc import Callable
from typing import Any

import structlog
import trio

from formation.core.errors import DeniedError, FormationError, QuorumError, UnavailableError
from formation.core.event import Ipv4RangeProposed, NodeAdvertised
from formation.core.linux.architecture import AMD64
from formation.core.model.trial_period import trial_period_of
from formation.core.share import SHARE_LABEL_PREFIX
from formation.core.spec.architectures import MACHINE_LABEL, with_offer
from formation.net.mesh import MeshService
from formation.node.queries.ipv4 import hidden_networks
from formation.node.queries.local import LocalNode
from formation.releases import Capability
from formation.state.change_feed import Level
from formation.state.machine.addresses import OBJECT_ID as RANGE_ID
from formation.vmm.service import VmmService

log = structlog.get_logger(__name__)

# How often a follower checks whether it has been admitted. An operator is usually waiting for this.
ADMISSION_POLL_S = 1.0
# Retry interval for the node's advertisement. Until it succeeds, peers know the node only by its id.
ADVERTISE_RETRY_S = 5.0
# With a quorum, certification takes milliseconds.
PUBLISH_TIMEOUT_S = 10.0
# Addresses change rarely, and so do the retained disks that reduce the capacity.
CHANGE_POLL_S = 5.0
# A new cluster should have its range before its first VM. Later, only an upgrade or a promotion makes a vote possible.
VOTE_POLL_S_MIN, VOTE_POLL_S_MAX = 0.05, 2.0
# How long the vote waits for a member that has never advertised its version. It may be starting, with an older one.
UNKNOWN_MEMBER_WAIT_S = 30.0


class Advertiser:
    """Writes this node's record in the replicated state."""

    def __init__(self, local: LocalNode, vmm: VmmService, mesh: MeshService, version: Callable[[], str]) -> None:
        self._local, self._vmm, self._mesh, self._version = local, vmm, mesh, version

    @property
    def hypervisor(self) -> str:
        """The hypervisor to publish. Version 0.2.0 would send amd64 VMs to any node that has one."""
        features = self._local.state.replica.state.features
        is_understood = self._local.settings.architecture is AMD64 or features.has(Capability.ARCHITECTURES.since)
        return self._vmm.hypervisor_name if is_understood or not features.older_than(Capability.ARCHITECTURES.since) else ""

    async def advertise(self) -> None:
        """Publish this node's record if it differs from the one in the replicated state."""
        settings = self._local.settings
        if not self._local.state.status().may_write:
            log.info("node.observes", reason="this node is neither a voter nor admitted, so it only replicates the state")
        while not self._local.state.status().may_write:  # noqa: ASYNC110 - no event says so: it may come with a snapshot
            await trio.sleep(ADMISSION_POLL_S)
        labels = {MACHINE_LABEL: platform.machine(), **settings.labels, **self._vmm.labels, **self._mesh.labels}
        event = NodeAdvertised(
            name=settings.name,
            addresses=self._local.p2p.local_addresses(),
            public_address=self._local.public_address(),
            capacity=self._vmm.capacity.current,
            hypervisor=self.hypervisor,
            version=self._version(),
            cordon=self._vmm.cordon,
            labels=with_offer(labels, settings.architecture.name),
            mesh=self._mesh.end,
        )
        known = self._local.state.view.node(self._local.node_id)
        if known is None or any(getattr(known, field) != getattr(event, field) for field in event.__struct_fields__):
            await self._publish(event)

    async def _publish(self, event: NodeAdvertised) -> None:
        while True:
            try:
                await self._local.state.append_event(event, self._local.node_id)
            except (UnavailableError, DeniedError) as exc:
                # The outbox is full, a snapshot was installed, or the lane was closed. None of these should stop the node.
                log.info("node.untold", reason=exc.message)
                await trio.sleep(ADVERTISE_RETRY_S)
            else:
                return

    async def follow_changes(self) -> None:
        """Keep the advertised addresses, capacity, hypervisor, version and cordon state current, until cancelled."""
        while True:
            await trio.sleep(CHANGE_POLL_S)
            try:
                await self.publish_change(
                    what="this node's addresses or capacity changed",
                    addresses=self._local.p2p.local_addresses(),
                    public_address=self._local.public_address(),
                    capacity=self._vmm.capacity.current,
                    hypervisor=self.hypervisor,
                    cordon=self._vmm.advertised_cordon,
                )
                known = self._local.state.view.node(self._local.node_id, Level.OBSERVED)
                if known is not None and trial_period_of(known.version):
                    await self.publish_version()
            except FormationError as exc:
                log.info("node.untold", reason=exc.message)

    async def publish_version(self) -> None:
        """Publish a change of the trial period. Raises like `publish_change`."""
        await self.publish_change(what="the trial period has changed", version=self._version())

    async def publish_change(self, *, what: str, **changed: Any) -> None:
        """Publish new values for some fields of `NodeAdvertised` and the present shares, and wait until they are certified.

        Args:
          what: describes the change in the error message, such as "this node is cordoned".

        Raises:
          QuorumError: the change was stored, and will be certified when there is a quorum.
        """
        known = self._local.state.view.node(self._local.node_id, Level.OBSERVED)
        if known is None:
            # The node's first advertisement is still to come, and will include the change.
            return
        fields = {name: getattr(known, name) for name in NodeAdvertised.__struct_fields__}
        others = {name: value for name, value in known.labels.items() if not name.startswith(SHARE_LABEL_PREFIX)}
        changed.setdefault("labels", others | self._vmm.labels)
        if fields | changed == fields:
            return
        with trio.move_on_after(PUBLISH_TIMEOUT_S):
            await self._local.state.append_event(NodeAdvertised(**fields | changed), self._local.node_id, level=Level.CERTIFIED)
            return
        raise QuorumError(
            f"{what}, but no quorum confirmed the change within {PUBLISH_TIMEOUT_S:.0f} s",
            hint="the change is published when the quorum is restored: formation status",
        )


async def propose_ipv4_range(local: LocalNode) -> None:
    """Vote for the configured IPv4 range whenever this node is a voter whose vote differs, until cancelled."""
    state, wanted = local.state, str(local.settings.mesh_ipv4_range)
    if hidden := hidden_networks(state.view, local.settings):
        log.warning("mesh.ipv4_range_overlaps", reason=hidden.text, hint=hidden.hint)
    waited_s, pause_s = 0.0, VOTE_POLL_S_MIN
    while True:
        await trio.sleep(pause_s)
        pause_s = min(pause_s * 1.1, VOTE_POLL_S_MAX)
        view = state.view
        if view.ipv4_votes().get(local.node_id) == wanted or local.node_id not in view.voter_ids():
            continue
        if view.ipv4_range() is None:
            if view.node(local.node_id) is None:
                continue
            waited_s += pause_s
            # A member that joined with an invitation knows the event, whether or not it has started.
            is_unknown = any(view.node(each) is None and view.invitation_of(each) is None for each in view.member_ids())
            if waited_s < UNKNOWN_MEMBER_WAIT_S and is_unknown:
                continue
        try:
            await state.append_event(Ipv4RangeProposed(range=wanted), RANGE_ID, level=Level.FINAL)
        except FormationError as exc:
            # Expected while some members run an older version; `formation doctor` reports that.
            log.debug("mesh.ipv4_vote_deferred", reason=exc.message)
            pause_s = VOTE_POLL_S_MAX
