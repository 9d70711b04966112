"""Updates the guests' kernel, or undoes that, on one node after another."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace

import msgspec

from formation.api import Operation
from formation.api.image_jobs import ImageJob, KernelChanges
from formation.api.node import GET_STATUS, ShownNode
from formation.client.images.session import ImageSession, OnLine, ProgressLine, ignore_line
from formation.core.errors import DeniedError, FormationError, NotFoundError, UnavailableError
from formation.core.model.images.kernel import KernelChange, NodeKernel
from formation.core.model.trial_period import running_version
from formation.releases import Capability

_KernelJob = Operation[ImageJob[KernelChanges]]


def change_kernels(
    session: ImageSession, job: _KernelJob, *, nodes: Sequence[str], on_line: OnLine = ignore_line
) -> Iterator[NodeKernel]:
    """Run a kernel job on the nodes with these names or ids, or on all that run VMs. One failure stops no other.

    Raises:
      NotFoundError: a node does not exist or runs no VMs.
    """
    connected = session.api.fetch(GET_STATUS)["node"]["id"]
    hosts = [node for node in session.nodes() if node["hypervisor"]]
    for name in nodes:
        if not any(name in (node["name"], node["node_id"]) for node in hosts):
            raise NotFoundError(f"no node named {name[:80]!r} runs VMs", hint="formation node list")
    if not hosts:
        raise NotFoundError("no node of this cluster runs VMs", hint="formation doctor")
    for node in sorted(hosts, key=lambda node: (node["node_id"] != connected, node["name"])):
        if not nodes or {node["name"], node["node_id"]} & {*nodes}:
            there = replace(session, node_id="" if node["node_id"] == connected else node["node_id"])
            try:
                yield NodeKernel(node=node["name"], changes=_change(there, job, node, on_line))
            except FormationError as exc:
                yield NodeKernel(node=node["name"], error=exc.message, hint=exc.hint, is_denied=isinstance(exc, DeniedError))


def _change(session: ImageSession, job: _KernelJob, node: ShownNode, on_line: OnLine) -> tuple[KernelChange, ...]:
    if not Capability.KERNEL_UPDATES.is_in(running_version(node["version"])):
        raise UnavailableError(
            f"it runs Formation {node['version']}",
            hint=f"upgrade it to {Capability.KERNEL_UPDATES.since} or later, then try again",
        )
    if session.node_id and not node["live"]:
        raise UnavailableError("it is offline", hint="try again when it is back")
    for line in session.lines(job, {}):
        if isinstance(result := line.get("result"), dict):
            try:
                return msgspec.convert(result.get("changes"), tuple[KernelChange, ...])
            except msgspec.ValidationError:
                break
        on_line(ProgressLine(node["name"], str(line.get("text", ""))))
    raise UnavailableError("it sent no valid result", hint="see formation node logs there, then try again")
