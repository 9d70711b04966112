"""Two of Debian's kernels, real guests, and two nodes of which the second has built nothing."""

import re
import shutil
import subprocess
from contextlib import closing

import pytest

from formation.cli.demo.local_network import LocalCluster
from formation.core.linux.architecture import NATIVE
from formation.core.manifest import Draft
from formation.core.model.images.kernel import version_order
from formation.pack.base import ssh_server
from formation.pack.base.apt import DebianSuite
from formation.pack.base.packages import BASE_SUITE, BUSYBOX_PACKAGE, download_packages, kernel_package, locked
from formation.pack.kernel.files import BUSYBOX_PATH, KERNEL_FILE, OPTIONAL_FILE, PROGRAM_FILES
from formation.pack.kernel.store import KernelStore
from formation.pack.store.caches import cache_of
from tests.cache import CACHE
from tests.e2e.conftest import ROOT, Commands, wait_for
from tests.e2e.test_upgrade import RELEASES, checked_out
from tests.unit.pack.kernel.updates import add_update, unpacked

pytestmark = [pytest.mark.vm, pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(1200), pytest.mark.deep("guests")]
RUNTIME = "/run/formation"
OLD_CACHE = CACHE / "test-old-kernel"


def cache_an_old_kernel():
    """Fill a cache as if its first build had been long ago. Return the releases of that kernel and of the newest."""
    suite, packages = DebianSuite(CACHE, BASE_SUITE), cache_of(OLD_CACHE, NATIVE) / "packages"
    suite.refresh(print)
    with locked(OLD_CACHE / "lock"):
        if not packages.exists():
            names = re.findall(
                r"^Package: (\S+)", suite.describe(rf"^linux-image-6\.1\.0-[0-9]+-cloud-{NATIVE}$"), re.MULTILINE
            )
            download_packages(packages, suite, (min(names, key=version_order), BUSYBOX_PACKAGE, *ssh_server.PACKAGES))
    old, new = next(packages.glob("linux-image-*")).name.partition("_")[0], kernel_package(suite)
    assert old != new, "the mirror has only one kernel"
    return old.removeprefix("linux-image-"), new.removeprefix("linux-image-")


class Home(Commands):
    """Two nodes, and the VM `web`."""

    def __init__(self, network):
        super().__init__(network)
        self.old, self.new = cache_an_old_kernel()

    def create(self, context, *lines):
        """Build the image, create the VM on the first node, and return the image's digest."""
        context.mkdir()
        (context / "Formfile").write_text("\n".join(("NAME site", "FROM busybox", "MEMORY 192", *lines)))
        digest = self.json("image", "build", str(context))["digest"]
        self("cordon", node=self.network.nodes[1])
        self("vm", "create", "site", "web", "--sleep-after=1h")
        self("uncordon", node=self.network.nodes[1])
        return digest

    def inside(self, *command):
        return self("vm", "exec", "web", "--", *command).stdout.strip()

    def assert_runs(self, release):
        assert self.inside("uname", "-r") == release
        wait_for(lambda: f"({release}, built" in self("vm", "show", "web").stdout, what="vm show has the kernel")


def use_cache(node, cache):
    config = node.folder / "config.toml"
    config.write_text(config.read_text().replace("[node]\n", f'[node]\ncache_dir = "{cache}"\n'))


@pytest.fixture
def formation():
    draft = Draft(name="kernels", voters=tuple((name, ("/ip4/127.0.0.1/tcp/0",)) for name in ("n1", "n2")))
    with closing(LocalCluster.found(draft)) as network:
        use_cache(network.nodes[0], OLD_CACHE)
        for node in network.nodes:
            network.start(node)
        home = Home(network)
        network.wait_until_meshed()
        yield home


def test_a_vm_gets_the_new_kernel_at_its_next_start_and_loses_nothing_before(formation, tmp_path):
    old, new, inside, key, context = formation.old, formation.new, formation.inside, tmp_path / "key", tmp_path / "context"
    subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", key], check=True)
    user = f"USER username:root ssh_authorized_keys:'{key.with_suffix('.pub').read_text().strip()}'"
    digest = formation.create(context, "ENV FORMATION_MODULES=1", user)
    formation.assert_runs(old)
    inside("touch", "/dev/shm/mark")
    formation("vm", "snapshot", "create", "web", "before")
    formation("vm", "sleep", "web")

    done = formation("kernel", "update")
    assert re.search(rf"^n1: \S+ -> \S+ \({new}, ", done.stdout, re.MULTILINE), done.stdout
    assert done.stdout.endswith("formation vm restart web\n")
    assert re.search(r"n2 is unchanged: .* run there: formation kernel update", done.stderr), "nobody has claimed it"
    assert formation.json("image", "build", str(context))["digest"] == digest
    findings = {one["name"]: one for one in formation.network.nodes[0].client.get("/v1/doctor")}
    assert new in findings["guest kernel"]["text"]
    assert findings["running kernels"]["fix"] == "formation vm restart web"
    assert inside("ls", "/dev/shm") == "mark"
    formation.assert_runs(old)

    formation("vm", "restart", "web")
    formation.assert_runs(new)
    assert formation("vm", "ssh", "web", "-i", str(key), "uname -r").stdout.strip() == new
    inside("mount", "-t", "nfsd", "nfsd", "/mnt")
    assert inside("ls", f"{RUNTIME}/modules") == new
    assert inside("find", f"{RUNTIME}/lib/modules/{old}", "-name", "*.ko", "-size", "+0") == ""
    formation("vm", "restore", "web", "before", "--yes")
    assert inside("ls", "/dev/shm") == "mark"
    formation.assert_runs(old)


def test_a_vm_moves_between_kernels_and_survives_a_bad_update(formation, tmp_path):
    new, inside, second = formation.new, formation.inside, formation.network.nodes[1]
    formation("kernel", "update", "n1")
    formation.create(tmp_path / "context")
    inside("touch", "/dev/shm/moved")
    # The second node has only the image's kernel.
    formation("vm", "migrate", "web", "--to", "n2")
    assert inside("ls", "/dev/shm") == "moved"
    formation.assert_runs(new)
    formation("notify", "list", node=second)  # This claims the node.
    (result,) = formation.json("kernel", "update", "n2")
    assert result["changes"][0]["new"]["release"] == new

    # A kernel that lacks its modules finds no disk.
    formation.network.stop([second])
    store = KernelStore(second.folder / "kernels", cache_dir=tmp_path)
    good = store.newest(NATIVE.name)
    kernel, optional = ((store.directory / good.name / name).read_bytes() for name in (KERNEL_FILE, OPTIONAL_FILE))
    kernel = kernel.replace(f"Debian {good.kernel.version}".encode(), f"Debian 7{good.kernel.version[1:]}".encode())
    busybox = unpacked([store.directory / good.name / PROGRAM_FILES[BUSYBOX_PATH]])[BUSYBOX_PATH]
    add_update(store, 0, contents=(kernel, *[optional] * 4, busybox, b""))
    formation.network.start(second)
    formation.network.wait_until_meshed()
    assert inside("ls", "/dev/shm") == "moved"
    formation("vm", "restart", "web")
    formation.assert_runs(new)
    assert "did not boot with 7." in formation("vm", "show", "web").stdout
    assert f"-> {good.kernel}" in formation("kernel", "rollback", "n2").stdout


@pytest.mark.parametrize("commit", RELEASES.values(), ids=RELEASES)
def test_a_vm_of_an_earlier_release_gets_the_new_kernel(commit, tmp_path):
    with closing(LocalCluster.found(Draft(name="kernels", voters=(("n1", ("/ip4/127.0.0.1/tcp/0",)),)))) as network:
        formation, earlier, (node,) = Home(network), checked_out(commit, network, tmp_path), network.nodes
        shutil.copytree(OLD_CACHE / "packages", tmp_path / "cache/packages")
        use_cache(node, tmp_path / "cache")
        earlier.network.start(node)
        network.wait_until_meshed()
        earlier("image", "build", str(ROOT / "examples/hello"))
        earlier("vm", "create", "hello", "web")
        earlier("vm", "exec", "web", "--", "sh", "-c", "echo kept >/www/index.html")
        network.stop([node])
        network.start(node)
        network.wait_until_meshed()
        formation.assert_runs(formation.old)

        assert formation("kernel", "update").stdout.endswith("formation vm restart web\n")
        formation("vm", "restart", "web")
        formation.assert_runs(formation.new)
        assert formation.inside("wget", "-qO-", "http://127.0.0.1/") == "kept"
