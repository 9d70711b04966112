"""This node as a member of its cluster, which is the one dependency that all features share."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from formation.api.node import UNKNOWN_AFTER_S
from formation.apps.planning.origins import origins_of_app, text_about, text_about_app
from formation.core.clock import NS_PER_MS, NS_PER_S, Clock
from formation.core.errors import NotFoundError, UsageError
from formation.core.ids import AccountId, NodeId, node_id_of, pick_by_name_or_prefix, public_key_of_account, public_key_of_node
from formation.core.linux.architecture import AMD64
from formation.core.manifest import Manifest
from formation.core.model.workload.docker_names import ProjectNames, project_names_key, read_names
from formation.core.own_names import Origins, is_generated_volume, own_volume
from formation.core.spec import VmRecord
from formation.core.spec.architectures import offered_architecture
from formation.node.owner.household import Household
from formation.node.queries.liveness import Liveness
from formation.node.settings import NodeSettings
from formation.p2p.service import P2pService
from formation.state.service import Level, StateService


@dataclass(frozen=True, slots=True, kw_only=True)
class LocalNode:
    """Holds this node's identity, replica and peers, and looks up names. It gives access to no feature."""

    node_id: NodeId
    settings: NodeSettings
    manifest: Manifest
    clock: Clock
    state: StateService
    p2p: P2pService
    liveness: Liveness
    household: Household
    public_address: Callable[[], str]
    """Returns the address at which other machines reach this one now."""
    started_ns: int

    def now_ms(self) -> int:
        """Return this node's Unix time in milliseconds."""
        return self.clock.now_ns() // NS_PER_MS

    def uptime_s(self) -> float:
        """Return the time since this node started."""
        return (self.clock.now_ns() - self.started_ns) / NS_PER_S

    def is_member(self, node_id: str) -> bool:
        """Whether a node is a voter or is admitted."""
        return self.state.view.may_write(node_id)

    def is_live_member(self, node_id: str) -> bool:
        """Whether a node is a member and is connected. A dismissed node may still be connected."""
        return self.liveness.is_live(NodeId(node_id)) and self.is_member(node_id)

    def is_reachable_member(self, node_id: str) -> bool:
        """Whether a member is connected, or has been silent so briefly that it may just be restarting."""
        is_reachable = self.liveness.is_live(NodeId(node_id)) or self.liveness.silent_s(NodeId(node_id)) <= UNKNOWN_AFTER_S
        return is_reachable and self.is_member(node_id)

    def has_departed(self, node_id: str) -> bool:
        """Whether a node was a member, and has left or was dismissed."""
        state = self.state.replica.state
        return self.state.view.node(node_id) is not None and not state.is_member(public_key_of_node(node_id))

    def has_other_architectures(self) -> bool:
        """Whether some node does not offer amd64."""
        return any(offered_architecture(node.labels) != AMD64.name for node in self.state.view.nodes())

    def placed_vms(self) -> list[VmRecord]:
        """Return the VMs that are placed on this node, with their containers."""
        return [vm for vm in self.state.view.vms() if vm.placement is not None and vm.placement.node_id == self.node_id]

    def household_vms(self) -> list[VmRecord]:
        """Return the VMs on any node that this node's operator can repair. Nothing depends on a clone."""
        return [vm for vm in self.state.view.vms() if self.household.includes(vm.owner) and not vm.spec.clone_of]

    def enclosing_vm(self, record: VmRecord, level: Level = Level.CERTIFIED) -> VmRecord:
        """Return a container's app VM. Any other record is returned as it is."""
        app_vm = self.state.view.vm(record.spec.runs_in_id, level) if record.spec.runs_in_id else None
        return app_vm or record

    def origins(self, owner: str) -> Origins:
        """Return what an account calls the volumes and host folders of its apps. A sealed path stays sealed."""
        view, origins = self.state.view, dict[str, str]()
        for app in (each for each in view.apps() if each.owner == owner):
            entry = view.value(owner, key := project_names_key(app.name))
            names = read_names(key, entry.value if entry else None)
            origins |= origins_of_app(app, names if isinstance(names, ProjectNames) else None)
        return origins

    def own_volume(self, name: str, owner: str) -> str:
        """Return what an account calls one of its volumes."""
        return own_volume(name, self.origins(owner)) if is_generated_volume(name) else name

    def text_about(self, record: VmRecord, text: str) -> str:
        """Put the owner's names into a text that a VM's guest or node has reported about it."""
        if not text or record.spec.app is None:
            return text
        return text_about(text, (record.spec, self.enclosing_vm(record).spec), lambda: self.origins(record.owner))

    def text_about_app(self, owner: str, name: str, text: str) -> str:
        """Put the owner's names into a text about an app that another node or an older version has written."""
        app = self.state.view.app(owner, name) if name and text else None
        return text if app is None else text_about_app(text, app, lambda: self.origins(owner))

    def node_name(self, node_id: str) -> str:
        """Return a node's advertised name, else its name in the manifest or invitation, else a prefix of its id."""
        record = self.state.view.node(NodeId(node_id))
        if record is not None:
            return record.name
        for voter in self.manifest.voters:
            if voter.node_id == node_id:
                return voter.name
        joined = self.state.view.invitation_of(node_id)
        return node_id[:12] if joined is None else joined.name

    def handle_of(self, account_id: str) -> str:
        """Return an account's handle; empty if it has none."""
        state = self.state.replica.state
        held = state.claims.of_owner("handle", account_id, state.time_ms)
        return held[0][0] if held else ""

    def find_vm(self, wanted: str) -> VmRecord:
        """Resolve a VM's id, name or unique prefix.

        Raises:
          NotFoundError, ConflictError: no VM matches, or several do.
        """
        vms = {vm.vm_id: vm for vm in self.state.view.vms()}
        try:
            return vms[pick_by_name_or_prefix(wanted, candidates=((vm.vm_id, vm.spec.name) for vm in vms.values()), what="vm")]
        except NotFoundError:
            replicas = [vm for vm in vms.values() if vm.spec.scaling is not None and vm.spec.scaling.service == wanted]
            if not replicas:
                raise
            first = min(replicas, key=lambda vm: vm.spec.replica)
            raise NotFoundError(
                f"{wanted!r} is not a VM but a service (replicas: {len(replicas)})",
                hint=f"specify a replica, such as {first.spec.name}",
            ) from None

    def find_node(self, wanted: str) -> NodeId:
        """Resolve the id, name or unique prefix of a voter or advertised node. A full id is accepted even if it is unknown.

        Raises:
          NotFoundError, ConflictError: no node matches, or several do.
        """
        try:
            public_key_of_node(wanted)
        except UsageError:
            known = {record.node_id: record.name for record in self.state.view.nodes()}
            for node_id, joined in self.state.replica.state.invitations.members.items():
                known.setdefault(NodeId(node_id), joined.name)
            for seat in self.state.replica.state.committee.seats:
                known.setdefault(node_id_of(seat.public_key), seat.name)
            hint = "choose a node from formation status, or pass a full node id"
            return NodeId(pick_by_name_or_prefix(wanted, candidates=known.items(), what="node", hint=hint))
        return NodeId(wanted)

    def find_account(self, wanted: str) -> AccountId:
        """Resolve a registered account's id, label or unique prefix. A full id is accepted even if it is not registered.

        Raises:
          NotFoundError, ConflictError: no account matches, or several do.
        """
        try:
            public_key_of_account(wanted)
        except UsageError:
            known = ((account.account_id, account.label) for account in self.state.view.accounts())
            hint = "choose an account from formation key list, or pass a full account id"
            return AccountId(pick_by_name_or_prefix(wanted, candidates=known, what="account", hint=hint))
        return AccountId(wanted)
