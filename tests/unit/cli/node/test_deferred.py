"""A node loads only the libraries that it uses, and what it defers still works."""

from __future__ import annotations

import re
import subprocess
import sys
import textwrap
from collections import Counter
from collections.abc import Iterator
from importlib import import_module
from pathlib import Path

import pytest

from formation.cli.demo.local_network import LocalCluster
from formation.cli.node.deferred_imports import deferred_imports
from formation.core.manifest import Draft

# Each of these is imported only if a large library runs.
NEVER_IMPORTED = {
    "aioquic", "zeroconf", "requests", "miniupnpc", "trio_websocket", "wsproto", "hpack", "greenlet",
    "asyncio.base_events", "cryptography.x509.base", "netaddr.eui", "coincurve.keys", "fastecdsa", "pycparser",
    "pygments", "rich.style", "httpx._client", "pyroute2.ndb", "dns.resolver", "dns.rdata", "prometheus_client.core",
    "libp2p.kad_dht", "libp2p.bitswap", "acme", "idna.core", "formation.cli.service.plan",
}  # fmt: skip
# Each module adds about 0.5 ms to a node's start. The test fails when a budget is exceeded by a tenth.
MODULE_BUDGETS = {"formation": 1320, "libraries": 665, "standard library": 250}
HEAVY = """
VALUE = 3
class Key:
    @classmethod
    def parse(cls, text): return cls()
def double(number): return 2 * number
"""


@pytest.fixture
def package(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """The package `sample`, whose `__init__` imports `heavy`, which imports `marker`."""
    directory = tmp_path / "sample"
    directory.mkdir()
    (directory / "__init__.py").write_text("from sample.heavy import VALUE")
    (directory / "heavy.py").write_text(f"import sample.marker\n{HEAVY}")
    (directory / "marker.py").write_text("")
    (directory / "light.py").write_text("from sample.heavy import Key, double\nparse = Key.parse\nkey: Key | None = None")
    monkeypatch.syspath_prepend(tmp_path)
    with deferred_imports({"sample": (), "sample.heavy": ("Key", "Key.parse", "double")}):
        import_module("sample.light")
    yield directory
    for name in [name for name in sys.modules if name.partition(".")[0] == "sample"]:
        del sys.modules[name]


@pytest.mark.usefixtures("package")
def test_a_module_runs_when_a_placeholder_is_called() -> None:
    light = import_module("sample.light")
    assert not isinstance(1, light.Key)
    assert "sample.marker" not in sys.modules
    assert isinstance(light.parse(""), light.Key)
    assert "sample.marker" in sys.modules
    assert light.double(2) == 4
    assert type(light.Key()) is import_module("sample.heavy").Key


@pytest.mark.usefixtures("package")
def test_a_package_runs_when_one_of_its_own_names_is_read() -> None:
    sample = import_module("sample")
    assert sample.VALUE == 3
    assert not hasattr(sample, "missing")


def test_a_module_that_cannot_be_read_is_tried_again(package: Path) -> None:
    light = import_module("sample.light")
    (package / "heavy.py").rename(package / "away")
    with pytest.raises(FileNotFoundError):
        light.double(2)
    (package / "away").rename(package / "heavy.py")
    assert light.double(2) == 4


@pytest.mark.slow
def test_everything_that_a_node_defers_works_when_it_is_used() -> None:
    script = """
        import io, sys
        from formation.cli.node.deferred_imports import deferred_imports
        from formation.cli.node.unused_modules import UNUSED_MODULES

        with deferred_imports(UNUSED_MODULES):
            import formation.node.run, formation.p2p.libp2p.host, httpcore, multiaddr.codecs.ip4
        assert not set(UNUSED_MODULES) - set(sys.modules), set(UNUSED_MODULES) - set(sys.modules)

        import structlog
        from formation.node.observability.logs import set_up_logs
        set_up_logs(level="info", form="console", stream=(out := io.StringIO()))
        structlog.get_logger().error("failed", exc_info=ValueError("the cause"))
        assert "the cause" in out.getvalue()

        from libp2p.crypto import rsa, serialization
        key = rsa.create_new_key_pair(1024).public_key
        assert serialization.deserialize_public_key(key.serialize()) == key

        for name, placeholders in UNUSED_MODULES.items():
            module = sys.modules[name]
            assert not hasattr(module, "no_such_name")
            for first in {each.rpartition(":")[2].partition(".")[0] for each in placeholders}:
                real = getattr(module, first)
                assert callable(real) and type(real).__name__ != "_Placeholder", (name, first)
                assert not (isinstance(real, type) and issubclass(real, BaseException)), (name, first)
    """
    done = subprocess.run([sys.executable, "-c", textwrap.dedent(script)], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr


@pytest.mark.processes
def test_connected_idle_nodes_import_no_large_library_and_keep_their_module_budgets() -> None:
    draft = Draft(name="idle", voters=tuple((name, ("/ip4/127.0.0.1/tcp/0",)) for name in ("a", "b")))
    cluster = LocalCluster.found(draft, node_settings=('hypervisor = "none"',))
    try:
        cluster.env["PYTHONPROFILEIMPORTTIME"] = "1"
        for node in cluster.nodes:
            cluster.start(node)
        cluster.wait_until_meshed()
        log = "".join((node.folder / "node.log").read_text() for node in cluster.nodes)
    finally:
        cluster.close()
    imported = set(re.findall(r"^import time:.*\| +(\S+)$", log, flags=re.MULTILINE))
    assert {"libp2p.pubsub.gossipsub", "pyroute2.netlink"} <= imported
    assert imported & NEVER_IMPORTED == set()
    counts = Counter(map(_origin_of, imported))
    excess = {origin: count for origin, count in counts.items() if count > 1.1 * MODULE_BUDGETS[origin]}
    assert not excess, "import less at start-up, defer a library in unused_modules.py, or raise the budget with a reason"


def _origin_of(module: str) -> str:
    package = module.partition(".")[0]
    if package in sys.stdlib_module_names:
        return "standard library"
    return "formation" if package == "formation" else "libraries"
