"""Network namespaces: a public segment, and sites behind real nftables NATs.

The public segment is 203.0.113.0/24, a bridge in its own namespace. Public node i has .100+i, the router of site i has .10+i,
and the host behind it has 192.168.i.2. Namespace names include the process id, so that concurrent runs do not collide.
"""

from __future__ import annotations

import os
import shutil
import subprocess
from types import TracebackType

PORT, MESH_PORT = 4700, 4700
# NAT modes. Routers drop unsolicited packets, as home routers do; otherwise a stray conntrack entry would take the port.
EASY, HARD = "masquerade", "masquerade fully-random"
_RULES = """
table ip nat {{
  chain pre {{
    type nat hook prerouting priority dstnat
    {forward}
  }}
  chain post {{
    type nat hook postrouting priority srcnat
    oifname "wan" {nat}
  }}
}}
table ip filter {{
  chain input {{
    type filter hook input priority filter; policy drop
    iifname "lan" accept
    ct state established,related accept
  }}
  chain forward {{
    type filter hook forward priority filter; policy drop
    {refuse}
    iifname "lan" accept
    ct state established,related accept
    ct status dnat accept
  }}
}}
"""


def why_not() -> str:
    """Return why this machine cannot run a lab, or "" if it can."""
    path = os.environ.get("PATH", "") + ":/usr/sbin:/sbin"
    missing = [tool for tool in ("ip", "nft") if shutil.which(tool, path=path) is None]
    if missing:
        return f"this machine lacks {', '.join(missing)}: ./bootstrap setup says how to get it"
    if os.geteuid() != 0:
        return "network namespaces need root"
    probe = f"fnq{os.getpid()}"
    if subprocess.run(["ip", "netns", "add", probe], capture_output=True, check=False).returncode:
        return "this machine does not allow creating network namespaces"
    subprocess.run(["ip", "netns", "del", probe], check=False)
    return ""


class NatLab:
    """Creates the namespaces of one lab, and removes them on exit."""

    def __init__(self) -> None:
        self._prefix = f"fn{os.getpid()}"
        self._names: list[str] = []
        self._parted: tuple[int, ...] = ()
        self._fabric = f"{self._prefix}f"

    def __enter__(self) -> NatLab:
        try:
            self._netns("f")
            sh(*(f"ip -n {self._fabric} link add {bridge} up type bridge" for bridge in ("br0", "br1")))
        except BaseException:
            self.close()
            raise
        return self

    def __exit__(self, kind: type[BaseException] | None, value: BaseException | None, trace: TracebackType | None) -> None:
        self.close()

    def close(self) -> None:
        """Remove all namespaces. One that still has a process lives on, unnamed, until that process exits."""
        for name in self._names:
            subprocess.run(["ip", "netns", "del", name], check=False, capture_output=True)

    def _netns(self, name: str) -> str:
        full = f"{self._prefix}{name}"
        self._names.append(full)
        sh(f"ip netns add {full}", f"ip -n {full} link set lo up")
        return full

    def _plug(self, netns: str, device: str, port: str, address: str) -> None:
        fabric = self._fabric
        sh(
            f"ip link add {port} netns {fabric} type veth peer name {device} netns {netns}",
            f"ip -n {fabric} link set {port} master br0 up",
            f"ip -n {netns} link set {device} up",
            f"ip -n {netns} addr add {address}/24 dev {device}",
        )

    def public(self, number: int) -> str:
        """Add a host on the public segment and return its namespace."""
        netns = self._netns(f"p{number}")
        self._plug(netns, "eth0", f"p{number}", public_ip(number))
        return netns

    def site(self, number: int, nat: str, *, udp: str = "") -> str:
        """Add a host behind its own NAT and return its namespace.

        Args:
          udp: `forwarded` opens the mesh port to everyone; `blocked` drops all UDP.
        """
        router, host = self._netns(f"r{number}"), self._netns(f"h{number}")
        self._plug(router, "wan", f"r{number}", router_ip(number))
        lan = f"192.168.{number}"
        sh(
            f"ip link add lan netns {router} type veth peer name eth0 netns {host}",
            f"ip -n {router} link set lan up",
            f"ip -n {router} addr add {lan}.1/24 dev lan",
            f"ip -n {host} link set eth0 up",
            f"ip -n {host} addr add {lan}.2/24 dev eth0",
            f"ip -n {host} route add default via {lan}.1",
            f"ip netns exec {router} sysctl -qw net.ipv4.ip_forward=1",
        )
        forward = f'iifname "wan" udp dport {MESH_PORT} dnat to {lan}.2' if udp == "forwarded" else ""
        self._load(number, nat, forward, refuse="meta l4proto udp drop" if udp == "blocked" else "")
        return host

    def move(self, number: int, address: str) -> None:
        """Give a site's router a new public address and an endpoint-independent NAT."""
        router = f"{self._prefix}r{number}"
        sh(f"ip -n {router} addr flush dev wan", f"ip -n {router} addr add {address}/24 dev wan")
        self._load(number, EASY, "")

    def narrow(self, number: int, *, drops_fragments: bool = False) -> None:
        """Give a site's uplink an MTU of 1280, and filter the ICMP errors that say so."""
        router = f"{self._prefix}r{number}"
        # The segment is a bridge, which would drop a larger packet where a provider's router fragments it.
        sh(f"ip -n {router} route change 203.0.113.0/24 dev wan mtu 1280")
        sh(f"ip -n {router} route change 192.168.{number}.0/24 dev lan mtu 1280")
        fragments = "ip frag-off & 0x3fff != 0 drop; ip length > 1280 drop" if drops_fragments else ""
        rules = f"""table ip narrow {{
          chain errors {{ type filter hook output priority filter; ip protocol icmp drop; }}
          chain fragments {{ type filter hook prerouting priority -450; meta l4proto tcp accept; {fragments}
          }}
        }}"""
        subprocess.run(["ip", "netns", "exec", router, "nft", "-f", "-"], input=rules, text=True, check=True)

    def unplug(self, number: int) -> None:
        """Disconnect a public host, as if it had lost power."""
        sh(f"ip -n {self._fabric} link set p{number} down")

    def part(self, numbers: tuple[int, ...]) -> None:
        """Partition these public hosts from the rest, healing any earlier partition."""
        sh(*(f"ip -n {self._fabric} link set p{n} master br{n in numbers:d}" for n in (*self._parted, *numbers)))
        self._parted = numbers

    def forward_port(self, number: int, nat: str = EASY) -> None:
        """Forward PORT of a site's router to its host."""
        self._load(number, nat, f'iifname "wan" tcp dport {PORT} dnat to 192.168.{number}.2')

    def _load(self, number: int, nat: str, forward: str, refuse: str = "") -> None:
        rules = "flush ruleset\n" + _RULES.format(nat=nat, forward=forward, refuse=refuse)
        subprocess.run(
            ["ip", "netns", "exec", f"{self._prefix}r{number}", "nft", "-f", "-"], input=rules, text=True, check=True
        )


def public_ip(number: int) -> str:
    return f"203.0.113.{100 + number}"


def router_ip(number: int) -> str:
    return f"203.0.113.{10 + number}"


def sh(*lines: str) -> None:
    for line in lines:
        subprocess.run(line.split(), check=True)
