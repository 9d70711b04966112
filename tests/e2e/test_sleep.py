"""A real guest sleeps when idle, and wakes for a request by each path, also after a node restart and with damaged memory."""

import os
import socket
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from formation.client import connect
from formation.net.linux.namespace import open_socket
from formation.vmm.hypervisor.process.layout import scratch_file
from tests.e2e.conftest import Commands, hypervisors_of, wait_for
from tests.e2e.lab_cluster import CLIENT_NUMBER, START_TIMEOUT_S, lab_cluster
from tests.e2e.nat_lab import public_ip
from tests.unit.net.guests import run

pytestmark = [
    pytest.mark.vm,
    pytest.mark.processes,
    pytest.mark.slow,
    pytest.mark.timeout(1200),
    pytest.mark.skipif(os.geteuid() != 0, reason="creates network namespaces"),
]

NODE, CLIENT = public_ip(1), public_ip(CLIENT_NUMBER)
HOSTNAME, PORT, LOCAL_PORT, UDP_PORT = "shop.example.org", 8080, 8082, 8053
PATIENCE_S = 180
INGRESS_HOLD_S = 8
FORMFILE = """\
NAME site
FROM busybox
MEMORY 192
COPY www /www
EXPOSE 80/tcp
HEALTHCHECK --interval=2s --timeout=60s CMD ["wget", "-qO", "/dev/null", "http://127.0.0.1/"]
ENTRYPOINT ["httpd", "-f", "-p", "80", "-h", "/www"]
"""
FACTS = """\
#!/bin/sh
[ -z "$QUERY_STRING" ] || sleep "$QUERY_STRING"
printf "Content-Type: text/plain\\r\\n\\r\\n"
echo "$(cat /proc/sys/kernel/random/boot_id) $(date +%s) $REMOTE_ADDR"
"""


class Site:
    """The VM `site` on a one-node cluster, and its clients."""

    def __init__(self, cluster, folder):
        self.network, self.client, (self.host,) = cluster.network, cluster.client, cluster.hosts
        self.formation, self.node = Commands(cluster.network), cluster.network.nodes[0]
        (folder / "www/cgi-bin").mkdir(parents=True)
        (folder / "Formfile").write_text(FORMFILE)
        (folder / "www/index.html").write_text("hello")
        (folder / "www/cgi-bin/facts").write_text(FACTS)
        (folder / "www/cgi-bin/facts").chmod(0o755)
        self.formation("image", "build", str(folder))
        ports = (f"{PORT}:80", f"127.0.0.1:{LOCAL_PORT}:80", f"{UDP_PORT}:53/udp")
        self.formation("vm", "create", "site", "site", "--sleep-after=1h", *(f"--publish={port}" for port in ports))
        self.formation("net", "publish", "site", "--host", HOSTNAME)
        self.vm = connect(str(self.node.socket), account_key=self.network.folder / "account.key").vms.get("site")
        self.folder = self.node.folder / "vms" / self.vm.id

    def get(self, way, path="/"):
        """Make one request. It is repeated only if the machine is too busy to wake the VM before the ingress gives up."""
        began_s = time.monotonic()
        origin, address = {
            "published": (self.client, (NODE, PORT)),
            "local": (self.host, ("127.0.0.1", LOCAL_PORT)),
            "ingress": (self.client, (NODE, 80)),
        }[way]
        with open_socket(origin, socket.AF_INET, socket.SOCK_STREAM) as connection:
            connection.settimeout(PATIENCE_S)
            connection.connect(address)
            connection.sendall(f"GET {path} HTTP/1.0\r\nHost: {HOSTNAME}\r\n\r\n".encode())
            head, _, body = connection.makefile("rb").read().decode().partition("\r\n\r\n")
        if way == "ingress" and " 503 " in head and time.monotonic() - began_s > INGRESS_HOLD_S:
            self.formation("vm", "wake", "site")
            return self.get(way, path)
        assert " 200 " in head, f"{way}: {head}\n{self.formation.logs()}"
        return body

    def facts(self, way, *, after_s=""):
        """Return the guest's boot id, its time, and the client's address as it sees it."""
        boot_id, now_s, address = self.get(way, f"/cgi-bin/facts?{after_s}").split()
        return boot_id, int(now_s), address.strip("[]").removeprefix("::ffff:")

    def is_asleep(self):
        return self.vm.refresh().is_asleep and not hypervisors_of(self.vm.id)

    def sleep(self):
        def sleeps():
            done = self.formation("vm", "sleep", "site", status=None)
            is_busy = any(words in done.stderr for words in ("try again", "running and ready", "is attached"))
            assert not done.returncode or is_busy, f"{done.stderr}\n{self.formation.logs()}"
            return not done.returncode

        # It refuses while the last connection is closing.
        wait_for(sleeps, what="vm sleep succeeds", timeout_s=PATIENCE_S)
        assert not hypervisors_of(self.vm.id)

    def await_path(self, way):
        def responds():
            try:
                return self.get(way) == "hello"
            except (OSError, AssertionError):
                return False

        wait_for(responds, what=f"the site responds by {way}", timeout_s=PATIENCE_S)

    def starts(self):
        return (self.node.folder / "node.log").read_text().count("vm.awake")


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with lab_cluster(1) as cluster:
        made = Site(cluster, tmp_path_factory.mktemp("site"))
        made.await_path("ingress")
        wait_for(lambda: "formation_ports" in run(made.host, "nft", "list tables").stdout, what="the kernel path")
        yield made


def test_each_path_wakes_the_same_guest_with_the_right_time(site):
    boot_id, _, _ = site.facts("local")
    for way in ("published", "local", "ingress"):
        site.sleep()
        # Longer than the kernel waits before it probes a neighbour, which must not wake the guest.
        time.sleep(7 if way == "ingress" else 3)
        assert site.is_asleep()
        before_s = int(time.time())
        woken_id, now_s, address = site.facts(way)
        assert woken_id == boot_id
        assert now_s >= before_s - 1
        assert way != "published" or address == CLIENT
    site.sleep()
    with open_socket(site.client, socket.AF_INET, socket.SOCK_DGRAM) as sender:
        sender.sendto(b"wake", (NODE, UDP_PORT))
    wait_for(lambda: not site.is_asleep(), what="a datagram wakes it")
    site.sleep()
    assert site.formation("vm", "exec", "site", "--", "cat", "/proc/sys/kernel/random/boot_id").stdout.strip() == boot_id
    wait_for(lambda: not list(site.folder.glob("sleep*")), what="the saved memory is deleted")


@pytest.mark.parametrize("way", ["published", "local"])
def test_no_request_of_a_burst_is_lost(site, way):
    def get(index):
        # Half arrive at once, and the others across the moment at which the new process takes the port.
        time.sleep(max(0, index - 30) * 0.03)
        return site.get(way)

    site.sleep()
    with ThreadPoolExecutor(60) as pool:
        assert list(pool.map(get, range(60))) == ["hello"] * 60


@pytest.mark.deep("guests")
def test_it_sleeps_despite_its_health_check_but_not_during_a_slow_request(site):
    site.get("local")
    site.formation("vm", "update", "site", "--sleep-after", "2s")
    try:
        wait_for(site.is_asleep, what="the idle VM sleeps", timeout_s=PATIENCE_S)
        assert "sleeping" in site.formation("ps").stdout
        # Nothing would wake it for the response.
        assert site.facts("published", after_s=8)
        wait_for(site.is_asleep, what="it sleeps again", timeout_s=PATIENCE_S)
    finally:
        site.formation("vm", "update", "site", "--sleep-after", "1h")


@pytest.mark.deep("guests")
def test_a_backup_after_a_wake_has_the_writes_since_one_that_was_taken_asleep(site):
    site.sleep()
    site.formation("backup", "create", "site")
    assert site.is_asleep()
    site.formation("vm", "exec", "site", "--", "sh", "-c", "echo awake >/www/later")
    site.formation("backup", "create", "site")
    site.formation("backup", "restore", "site", "--as", "twin")
    assert site.formation("vm", "exec", "twin", "--", "cat", "/www/later").stdout == "awake\n"
    site.formation("vm", "delete", "twin", "--yes")


@pytest.mark.deep("guests")
def test_a_request_to_sleep_interrupts_a_backup_which_then_completes(site):
    def inside(*command, vm="site"):
        return site.formation("vm", "exec", vm, "--", *command).stdout

    digest = inside("sh", "-c", "dd if=/dev/urandom of=/large bs=1M count=200 && sync && md5sum /large")
    with site.formation.start("backup", "create", "site", "--name", "interrupted") as backup:
        wait_for((site.folder / scratch_file(0)).exists, what="the disks are read")
        site.vm.sleep()
        assert not hypervisors_of(site.vm.id)
        assert backup.wait(PATIENCE_S) == 0, backup.stderr.read()
    site.formation("backup", "restore", "site", "interrupted", "--as", "restored")
    assert inside("md5sum", "/large", vm="restored") == digest
    site.formation("vm", "delete", "restored", "--yes")
    inside("rm", "/large")


def test_it_sleeps_through_a_node_restart(site):
    boot_id, _, _ = site.facts("local")
    site.sleep()
    starts = site.starts()
    site.network.kill(site.node)
    site.network.start(site.node)
    site.network.wait_until_meshed(timeout_s=START_TIMEOUT_S)
    wait_for(lambda: f":{LOCAL_PORT} " in run(site.host, "ss", "-ltn").stdout, what="the node listens", timeout_s=PATIENCE_S)
    time.sleep(3)
    assert site.is_asleep()
    assert site.starts() == starts
    assert site.facts("local")[0] == site.facts("published")[0] == boot_id
    site.await_path("ingress")


@pytest.mark.deep("guests")
def test_damaged_memory_boots_the_disks_and_a_stop_is_graceful(site):
    boot_id, _, _ = site.facts("local")
    site.formation("vm", "exec", "site", "--", "sh", "-c", "echo unsynced >/www/index.html")
    site.sleep()
    with (site.folder / "sleep/memory").open("r+b") as memory:
        memory.seek(20 << 20)
        memory.write(bytes(4096))
    assert site.get("local") == "unsynced\n"
    assert site.facts("local")[0] != boot_id
    wait_for(lambda: "saved memory is unusable" in site.vm.refresh().record["reason"], what="the status gives the cause")
    site.sleep()
    starts = site.starts()
    site.formation("vm", "stop", "site")
    assert site.starts() == starts + 1
    assert not list(site.folder.glob("sleep*"))
    with pytest.raises(ConnectionRefusedError):
        site.get("local")
