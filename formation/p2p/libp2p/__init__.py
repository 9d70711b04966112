"""The adapter for py-libp2p. No other package imports that library."""

import sys
from types import ModuleType

# libp2p always imports this module, which makes a DNS resolver and so fails on a machine without a name server. Formation has
# its own discovery.
_unused = ModuleType("libp2p.discovery.bootstrap.bootstrap")
vars(_unused)["BootstrapDiscovery"] = type("BootstrapDiscovery", (), {})
sys.modules.setdefault(_unused.__name__, _unused)
