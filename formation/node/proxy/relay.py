"""The forwarding node's part of a request: finds the VM's node, opens a stream to it, and names it in errors.

Each protocol frames its own messages.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

import structlog

from formation.core.errors import ConflictError, DecodeError, DeniedError, UnavailableError
from formation.core.ids import NodeId
from formation.core.own_names import own_name, vm_title
from formation.core.spec import VmRecord
from formation.node.http.route import RouteRequest
from formation.node.proxy.permit import OWNER_HINT, parse_permit
from formation.node.queries.local import LocalNode
from formation.p2p.transport import ByteStream

log = structlog.get_logger(__name__)

VERSION_HINT = "check that both nodes run the same version: formation node list"


def holder_of(vm: VmRecord) -> NodeId:
    """Return the node that holds a VM, or raise `ConflictError`."""
    if vm.placement is None:
        raise ConflictError(
            f"{own_name(vm.spec.name)} has not been placed on a node yet", hint=f"formation vm why {vm.spec.name}"
        )
    return NodeId(vm.placement.node_id)


def find_holder(local: LocalNode, request: RouteRequest, permit: bytes, *, verb: str) -> tuple[VmRecord, NodeId]:
    """Return the VM in a request's path, and its node, which verifies the permit. Only that node's own socket needs none.

    Raises:
      DeniedError: the permit is missing, or is for another request.
    """
    vm = local.find_vm(request.path["ref"])
    holder = holder_of(vm)
    if permit:
        intent = parse_permit(permit).intent
        if (intent.verb, intent.object_id) != (verb, vm.vm_id):
            raise DeniedError(
                f"the permit is not valid for {verb} of {vm_title(vm.spec.name)}",
                hint="sign a separate permit for each request",
            )
    elif holder != local.node_id or not request.is_local:
        raise DeniedError(f"{verb} of {own_name(vm.spec.name)} needs its owner's signature", hint=OWNER_HINT)
    return vm, holder


async def open_stream(local: LocalNode, node_id: NodeId, protocol: str, *, problem: str, hint: str) -> ByteStream:
    """Open a stream to a node, or raise `UnavailableError`, whose message is the node's name followed by `problem`."""
    try:
        return await local.p2p.open_stream(node_id, protocol)
    except UnavailableError as exc:
        # The dial error names addresses, which mean little to the user, so it is only logged.
        log.info("proxy.unreachable", node_id=node_id, protocol=protocol, reason=exc.message)
        raise UnavailableError(f"node {local.node_name(node_id)}{problem}", hint=hint) from exc


@contextmanager
def reading_response(local: LocalNode, node_id: NodeId) -> Iterator[None]:
    """Turn a failure to decode a node's response into an `UnavailableError` that names the node."""
    try:
        yield
    except (DecodeError, UnicodeDecodeError) as exc:
        raise UnavailableError(f"node {local.node_name(node_id)} sent an invalid response", hint=VERSION_HINT) from exc
