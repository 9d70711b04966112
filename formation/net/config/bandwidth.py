"""nftables rules that limit the bandwidth of each VM's tap in both directions, for IPv4 and IPv6 together. No I/O.

A VM's other traffic passes through its hypervisor's sockets and is limited there.
"""

from __future__ import annotations

from formation.core.units import KIB
from formation.net.config.firewall import TAP_PREFIX

TABLE = "formation_rate"
# About a continental round trip. With a smaller burst, TCP would not reach the rate.
BURST_S = 0.1
# Two unsegmented (GSO) packets, because a packet that is larger than the burst never passes.
BURST_BYTES_MIN = 128 * KIB


def rate_limit(mbit: int) -> str:
    """Return the statement that matches the packets above `mbit` Mbit/s."""
    rate_bytes = mbit * 1_000_000 // 8
    burst_bytes = max(int(rate_bytes * BURST_S), BURST_BYTES_MIN)
    return f"limit rate over {rate_bytes} bytes/second burst {burst_bytes} bytes"


def write_rates(mbit: int) -> str:
    """Return nft(8) commands that drop a VM's traffic above `mbit` Mbit/s; 0 removes the limit."""
    clear = f"table inet {TABLE}\ndelete table inet {TABLE}\n"
    if not mbit:
        return clear
    limit = rate_limit(mbit)
    # A VM's entry expires after a minute without traffic.
    kind = "type ifname; size 65536; flags dynamic,timeout; timeout 1m;"
    return f"""{clear}
table inet {TABLE} {{
  set sent {{ {kind} }}
  set received {{ {kind} }}
  chain from_vm {{
    type filter hook prerouting priority filter
    iifname "{TAP_PREFIX}*" update @sent {{ iifname {limit} }} drop
  }}
  chain to_vm {{
    type filter hook postrouting priority filter
    oifname "{TAP_PREFIX}*" update @received {{ oifname {limit} }} drop
  }}
}}
"""
