"""A pytest plugin that gives each test file a new network namespace, so that its clusters and ports meet no others.

The namespace has loopback and `eth0`. Only TCP and DNS leave it, through slirp4netns, because tests download Debian packages.
Without root or these tools, or with `--host-network`, tests use the host's network.
"""

import os
import shutil
import subprocess
import tempfile
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager

import pytest
from trio._core import _thread_cache

from formation.core.linux.syscalls import CLONE_NEWNET, CLONE_NEWNS, call
from tests.runner.schedule import unit_of

SUBNET, RESOLVER = "192.168.250.0/24", "192.168.250.3"
# Nodes register their namespaces and tunnels here, and `doctor` reports those of other nodes.
PRIVATE_DIRECTORIES = ("/run/netns", "/run/wireguard")
_FILTER = "table inet tests { chain out { type filter hook postrouting priority 0; oifname eth0 udp dport != 53 drop; }; }"


class Isolation:
    def __init__(self):
        # Namespaces belong to threads. This one starts now, and so stays in the host's.
        self._host = ThreadPoolExecutor(1)
        self._host.submit(lambda: None).result()
        self._unit, self._uplink = None, ExitStack()
        call("unshare", CLONE_NEWNS)
        _run("mount", "--make-rslave", "/")
        for directory in PRIVATE_DIRECTORIES:
            os.makedirs(directory, exist_ok=True)
            _run("mount", "-t", "tmpfs", "-o", "mode=755", "tests", directory)
        # The host's resolver may be on its loopback interface. The file stays, because a deleted one cannot be mounted again.
        self._resolver = tempfile.NamedTemporaryFile("w", buffering=1, prefix="resolv-")  # noqa: SIM115
        self._resolver.write(f"nameserver {RESOLVER}\n")
        os.chmod(self._resolver.name, 0o644)
        _run("mount", "--bind", self._resolver.name, "/etc/resolv.conf")

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_setup(self, item):
        if (unit := unit_of(item.nodeid)) != self._unit:
            self._uplink.close()
            call("unshare", CLONE_NEWNET)
            # trio would reuse idle threads of the previous namespace.
            _thread_cache.THREAD_CACHE = _thread_cache.ThreadCache()
            _run("nft", _FILTER)
            self._host.submit(self._uplink.enter_context, _uplink()).result()
            self._unit = unit

    def pytest_unconfigure(self):
        self._uplink.close()
        self._resolver.close()


@contextmanager
def _uplink():
    """Connect the main thread's namespace to the calling thread's. slirp4netns exits if this process dies."""
    ready_fd, is_ready_fd = os.pipe()
    options = ("--configure", f"--cidr={SUBNET}", "--disable-host-loopback", f"--ready-fd={is_ready_fd}", "--exit-fd=0")
    quiet = {"stdin": subprocess.PIPE, "stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL}
    with subprocess.Popen(("slirp4netns", *options, str(os.getpid()), "eth0"), pass_fds=[is_ready_fd], **quiet) as slirp:
        try:
            os.close(is_ready_fd)
            with open(ready_fd, "rb") as ready:
                assert ready.read(1), "slirp4netns cannot connect the test's namespace; try --host-network"
            yield
        finally:
            slirp.kill()


def _run(*command):
    subprocess.run(command, check=True)


def can_isolate():
    if not all(map(shutil.which, ("nft", "slirp4netns", "unshare"))) or not os.access("/dev/net/tun", os.W_OK):
        return False
    return subprocess.run(("unshare", "--mount", "--net", "true"), capture_output=True, check=False).returncode == 0


def pytest_addoption(parser):
    parser.addoption("--host-network", action="store_true", help="do not give test files their own network namespaces")


def pytest_collection_finish(session):
    config = session.config
    if not config.getoption("collectonly") and not config.getoption("host_network") and can_isolate():
        config.pluginmanager.register(Isolation())
