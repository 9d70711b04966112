"""The adapter for py-libp2p. No other package imports that library."""

import sys
from importlib.util import find_spec
from types import ModuleType

# libp2p always imports this module, which makes a DNS resolver and so fails on a machine without a name server. Formation has
# its own discovery.
_unused = ModuleType("libp2p.discovery.bootstrap.bootstrap")
vars(_unused)["BootstrapDiscovery"] = type("BootstrapDiscovery", (), {})
sys.modules.setdefault(_unused.__name__, _unused)


class _Secp256k1Key:
    """Takes the place of coincurve's keys. The protocol has Ed25519 identities, so only a foreign peer presents one."""

    def __init__(self, *_: object) -> None:
        raise ValueError("secp256k1 keys are not supported")


# libp2p always imports coincurve too, which has no build for Python 3.14 or later.
if "coincurve" not in sys.modules and find_spec("coincurve") is None:
    _coincurve = sys.modules["coincurve"] = ModuleType("coincurve")
    vars(_coincurve).update(PublicKey=_Secp256k1Key, PrivateKey=_Secp256k1Key)
