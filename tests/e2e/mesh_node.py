"""A node for `test_mesh_paths` with the peer-to-peer layer and the mesh, but no state or VMs; controlled like `reach_node`.

Additional configuration: `{"data_dir": "/tmp/x", "members": {"1": "203.0.113.101"}, "is_relay": true}`.
"""

from __future__ import annotations

import logging
import sys
from pathlib import Path
from typing import Any

import trio

from formation.core.clock import SystemClock
from formation.core.crypto.keys import write_key_file
from formation.core.errors import HostError
from formation.core.ids import NodeId
from formation.core.spec import VmRecord
from formation.net.config.acl import Networks
from formation.net.config.fabric import Fabric
from formation.net.host.cleanup import interface_of
from formation.net.host.fabric import HostFabric
from formation.net.host.kernel_relay import KernelRelay
from formation.net.mesh import MeshService
from formation.net.nat.relay_server import RelayService
from formation.net.nat.service import PathService
from formation.node.observability.logs import set_up_logs
from tests.e2e import reach_node
from tests.e2e.nat_lab import MESH_PORT
from tests.unit.net.mesh_values import NETWORK, member

PING_TIMEOUT_S = 3.0


class Node(reach_node.Node):
    """A mesh node. `members` maps each seed to a public address, which may be empty."""

    fabric_type = HostFabric

    def __init__(self, config: dict[str, Any]) -> None:
        super().__init__(config)
        self.who, folder = member(config["seed"], port=MESH_PORT), Path(config["data_dir"])
        folder.mkdir()
        write_key_file(folder / "tunnel.key", self.who.tunnel)
        self.members = {
            int(seed): member(int(seed), port=MESH_PORT).record(public_address=ip) for seed, ip in config["members"].items()
        }
        shortcut = KernelRelay(interface_of(self.who.node_id), rate_mbit=0) if config.get("by_kernel", True) else None
        self.relay = RelayService(
            p2p=self.p2p, is_member=lambda _: True, is_willing=lambda: config["is_relay"], shortcut=shortcut
        )
        self.paths = PathService(node_id=self.who.node_id, p2p=self.p2p, relay=self.relay, clock=SystemClock())
        self.vms: list[VmRecord] = []
        self.mesh = MeshService(
            data_dir=folder,
            network_id=NETWORK,
            node_id=self.who.node_id,
            nodes=lambda: self.members.values(),
            vms=lambda: self.vms,
            networks=Networks(),
            clock=SystemClock(),
            port=self.who.port,
            make_fabric=self.make_fabric,
            paths=self.paths,
        )

    def make_fabric(self, secret: bytes, port: int) -> Fabric:
        own = self.who.node_id
        self.fabric = self.fabric_type(interface_of(own), network_id=NETWORK, node_id=own, secret=secret, port=port)
        return self.fabric

    async def run(self) -> None:
        async with trio.open_nursery() as nursery:
            self.nursery = nursery
            nursery.start_soon(self.mesh.run)
            await super().run()
            nursery.cancel_scope.cancel()

    async def do_paths(self) -> Any:
        """Return the NAT type and the path to each peer by seed. `relay` is empty if direct, and None if there is no path."""
        ways = {seed: self._way_to(member(seed).node_id) for seed in self._others()}
        return {"nat": self.paths.nat(), "lack": str(self.mesh.lack or self.paths.lack or ""), "ways": ways}

    def _way_to(self, node_id: NodeId) -> dict[str, Any]:
        report = self.paths.report(node_id)
        way = report.way if report is not None else None
        relay = None if way is None else way.meeting.relay if way.meeting is not None else ""
        return {
            "relay": relay,
            "is_streamed": way is not None and way.is_streamed,
            "place": str(way.place) if way is not None else "",
            "faults": report and dict(report.faults),
        }

    async def do_ping(self, is_full: bool = False) -> Any:
        """Return the tunnel round-trip time in milliseconds to each peer by seed; None if it does not respond."""
        found: dict[int, float | None] = dict.fromkeys(self._others())

        async def ping(seed: int) -> None:
            with trio.move_on_after(PING_TIMEOUT_S):
                try:
                    found[seed] = 1000 * await self.mesh.ping(member(seed).node_id, is_full)
                except HostError as exc:
                    print(exc, file=sys.stderr)

        async with trio.open_nursery() as nursery:
            for seed in found:
                nursery.start_soon(ping, seed)
        return found

    def _others(self) -> dict[int, Any]:
        return {seed: each for seed, each in self.members.items() if each.node_id != self.who.node_id}


def main(config: dict[str, Any]) -> None:
    set_up_logs(level="debug", form="json")
    logging.getLogger("libp2p").setLevel(logging.CRITICAL)
    trio.run(Node(config).run)
