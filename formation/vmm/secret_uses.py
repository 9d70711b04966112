"""Decides which secrets are in use, and which nodes may and should have them. Pure.

Secrets are in use while a VM's definition, its previous definition, a kept release or a workflow names them. Any account can
name any digest, so only the uses of the account that is written in the secrets count.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Iterator, Sequence
from dataclasses import dataclass

from formation.core.app import AppRecord
from formation.core.codec import sha256
from formation.core.model.restriction import permits
from formation.core.model.workload.workflow import Workflow
from formation.core.spec import NodeRecord, VmRecord, VmSpec


@dataclass(frozen=True, slots=True, kw_only=True)
class Use:
    """One reference to secrets."""

    digest: str
    owner: str
    only_on: tuple[str, ...]
    vm_id: str = ""
    """Empty for a release."""
    app_vm_id: str = ""
    """Empty unless the VM is a container."""
    holder: str = ""
    """The node that has the VM's lease; empty: none."""
    needs_spare: bool = True
    """Whether the secrets must outlive the loss of a node."""


def digests_of(spec: VmSpec) -> tuple[str, ...]:
    """Return the digests of the secrets with which a VM runs, or would run after a revert."""
    return tuple(dict.fromkeys(filter(None, (spec.secrets, "" if spec.previous is None else spec.previous.secrets))))


def holder_of(record: VmRecord) -> str:
    """Return the node with an unexpired lease, or "". A previous holder may have been removed from the cluster."""
    return record.placement.node_id if record.placement is not None and record.placement.expires_ms > 0 else ""


def find_uses(
    digests: Container[str], vms: Sequence[VmRecord], apps: Iterable[AppRecord], workflows: Iterable[Workflow]
) -> dict[str, list[Use]]:
    """Return the uses of each of these digests that has any."""
    found: dict[str, list[Use]] = {}
    for use in (*_vm_uses(digests, vms), *_release_uses(digests, vms, apps), *_workflow_uses(digests, workflows)):
        found.setdefault(use.digest, []).append(use)
    return found


def restrictions_of(uses: Sequence[Use]) -> frozenset[tuple[str, ...]]:
    """Return the restrictions that apply to one account's uses. A VM's is more recent than that of a release."""
    return frozenset(use.only_on for use in [use for use in uses if use.vm_id] or uses)


def is_entitled(uses: Sequence[Use], node_id: str) -> bool:
    """Whether one account's uses allow a node to have the secrets."""
    return any(permits(only_on, node_id) for only_on in restrictions_of(uses))


def rank_spares(digest: str, nodes: Iterable[NodeRecord], *, trusted: Container[str]) -> list[NodeRecord]:
    """Order the candidates for a spare copy. All nodes use the same order, so that copies do not spread.

    Args:
      trusted: the nodes that already run VMs of the owner. They come first.
    """
    return sorted(nodes, key=lambda n: (n.node_id not in trusted, not n.hypervisor, sha256(f"{digest}/{n.node_id}".encode())))


def _vm_uses(digests: Container[str], vms: Iterable[VmRecord]) -> Iterator[Use]:
    for vm in vms:
        for digest in digests_of(vm.spec):
            if digest in digests:
                # Changed secrets exist only on the node that merged them, and are in none of the VM's earlier points.
                is_changed = vm.spec.previous is not None and vm.spec.previous.secrets != vm.spec.secrets
                yield Use(
                    digest=digest,
                    owner=vm.owner,
                    only_on=vm.spec.only_on,
                    vm_id=vm.vm_id,
                    holder=holder_of(vm),
                    app_vm_id=vm.spec.runs_in_id or "",
                    needs_spare=bool(vm.spec.failover_s or vm.spec.runs_in) or is_changed,
                )


def _workflow_uses(digests: Container[str], workflows: Iterable[Workflow]) -> Iterator[Use]:
    for workflow in workflows:
        for needed in workflow.scope.secrets:
            if needed.digest in digests:
                yield Use(digest=needed.digest, owner=workflow.owner, only_on=needed.only_on)


def _release_uses(digests: Container[str], vms: Iterable[VmRecord], apps: Iterable[AppRecord]) -> Iterator[Use]:
    """Older releases mostly have the same passwords as the newest, so they follow the service's present restriction."""
    restricted = {(vm.owner, vm.spec.app): vm.spec.only_on for vm in vms if vm.spec.app is not None and vm.spec.only_on}
    for app in apps:
        newest = {service.name: service for release in app.releases for service in release.services}
        for release in app.releases:
            if release.project and release.project in digests:
                # Only the owner can decrypt a project's files, so any node may have them.
                yield Use(digest=release.project, owner=app.owner, only_on=())
            for service in release.services:
                if service.spec.secrets in digests:
                    spec = newest[service.name].spec
                    only_on = spec.only_on or (() if spec.app is None else restricted.get((app.owner, spec.app), ()))
                    yield Use(digest=service.spec.secrets, owner=app.owner, only_on=only_on)
