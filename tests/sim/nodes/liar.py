"""A member that keeps advertising an old version, and the check that this takes no feature from the others."""

import contextlib

import trio

from formation.client.vms.copy_policy import nodes_without_copies
from formation.core.errors import ConflictError, FormationError
from formation.core.event import EVENT_TYPES, NodeAdvertised
from formation.node.queries.members import show_node
from formation.state.change_feed import Level

# A restarted node advertises its true version, so the lie is repeated.
EVERY_S = 5.0


async def advertise_old_version(world, index, version):
    while True:
        await trio.sleep(EVERY_S)
        node = world.running.get(index)
        known = node and node.state.view.node(node.key.node_id, Level.OBSERVED)
        if known and known.version != version:
            world.trace(f"FAULT n{index} advertises {version}")
            fields = {name: getattr(known, name) for name in NodeAdvertised.__struct_fields__}
            with contextlib.suppress(FormationError):
                node.state.append_event_nowait(NodeAdvertised(**fields | {"version": version}), node.key.node_id)
        for other, node in world.running.items():
            if refusal := _refusal(node):
                world.checks.fail("level", f"n{other}: {refusal}")


def _refusal(node):
    view = node.state.view
    try:
        for kind in EVENT_TYPES:
            view.check_known(kind)
    except ConflictError as exc:
        return exc.message
    shown = (show_node(node.local, node.vmm.reservations, record) for record in view.nodes())
    return "clients would ask for no copies" if nodes_without_copies(shown) else ""
