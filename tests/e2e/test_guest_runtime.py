"""The environment that a service gets in its guest, and real servers that rely on it. All tests share one node."""

from __future__ import annotations

import json
import re
import socket
import subprocess
import sys
import time
import urllib.request
from collections.abc import Iterator
from pathlib import Path

import pytest

from formation.cli.demo.local_network import local_network
from formation.core.manifest import Draft
from formation.pack.base.rootfs import prepare_base
from formation.pack.fs.cpio import read_cpio
from tests.cache import CACHE
from tests.e2e.app_images import PASSWORD, POSTGRES_FLAGS, build_app, sql
from tests.e2e.conftest import Commands, wait_for
from tests.unit.pack.container_images import Layout, folder, link, make_tar, member

pytestmark = [pytest.mark.vm, pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(1200)]

# Starts a worker that must not receive the stop signal, and takes long to stop.
CONTAINER_SCRIPT = r"""#!/bin/sh
check() { what=$1; shift; if "$@" >/dev/null 2>&1; then echo "ok $what"; else echo "BAD $what"; fi; }
check pid-1 test "$$ $(cat /proc/1/comm)" = "1 entry"
check arguments test "$*" = "fixed given"
check user test "$(id -u):$(id -g)" = 700:700
check workdir test "$(pwd)" = /not/in/the/image
check dev-fd test -e /dev/fd/1 -a -e /dev/stdin
echo "ok dev-stdout" >/dev/stdout
echo "ok dev-stderr" 1<>/dev/stderr
check dev-shm touch /dev/shm/file
check run touch /run/app/pid /run/pid
check open-files test "$(ulimit -n)" = 1048576
check processes test "$(ulimit -u)" = unlimited
check marker test -f /.dockerenv -a -r /sys/fs/cgroup/cpu.max
check mtab grep -q " /data " /etc/mtab
check cgroup test "$(cat /proc/self/cgroup /sys/fs/cgroup/memory.max | xargs)" = "0::/ max"
check volume test "$(stat -c '%u %a' /data /data/seed | xargs) $(ls -A /data | xargs)" = "700 750 700 644 seed"
check hosts grep -q "192.0.2.9 db" /etc/hosts
check hidden-options test -z "$(env | grep ^FORMATION_)"
check low-port httpd -p 80 -h /data
sh -c 'until [ -e /dev/shm/finish ]; do sleep 1; done; printf "worker finished"' &
worker=$!
trap 'sleep "$STOP_DELAY_S"; touch /dev/shm/finish; wait $worker; exit' USR1
while :; do sleep 1; done
"""
CONTAINER_CHECKS = {*re.findall(r"^check (\S+)", CONTAINER_SCRIPT, re.MULTILINE), "dev-stdout", "dev-stderr"}

# The test controls this service by creating files.
WORKER_SCRIPT = r"""#!/bin/sh
[ ! -e /crash ] || exit 3
trap 'echo last-words; exit' TERM
setsid sleep 7777 &
while :; do
    if [ -e /print ]; then cat /print; rm /print; fi
    if [ -e /eat ]; then rm /eat; exec tail /dev/zero; fi
    [ ! -e /crash ] || exit 3
    sleep 0.2
done
"""
FIND_CHILD = "ps | awk '/sleep 777[7]/ { print $1 }'"


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Commands]:
    """One node, with the image `worker`."""
    context = tmp_path_factory.mktemp("worker")
    (context / "work").write_text(WORKER_SCRIPT)
    (context / "Formfile").write_text("NAME worker\nFROM busybox\nMEMORY 192\nCOPY --chmod=755 work /work\nENTRYPOINT /work\n")
    with local_network(Draft("runtime", (("n1", ("/ip4/127.0.0.1/tcp/0",)),))) as network:
        commands = Commands(network)
        commands("image", "build", str(context))
        yield commands


@pytest.fixture
def formation(node: Commands) -> Iterator[Commands]:
    """The shared node. A test's VMs are deleted after it."""
    yield node
    if vms := node("ps", "-q").stdout.split():
        node("vm", "delete", "--yes", *vms)


def shell(formation: Commands, vm: str, script: str) -> str:
    return formation("vm", "exec", vm, "--", "sh", "-ec", script).stdout.strip()


def log_of(formation: Commands, vm: str) -> bytes:
    command = [sys.executable, "-m", "formation", "vm", "logs", vm, "-n", "10000"]
    return subprocess.run(command, env=formation.network.env, capture_output=True, check=True).stdout


def reason_of(formation: Commands, vm: str) -> str:
    return str(formation.json("vm", "show", vm)["status"]["reason"])


def host_port(formation: Commands, vm: str, guest_port: int) -> int:
    rows = (row.split() for row in formation("vm", "port", vm, "--no-headers").stdout.splitlines())
    return next(int(row[1].rpartition(":")[2]) for row in rows if row[0] == f"{guest_port}/tcp")


def directory_of(formation: Commands, vm: str) -> Path:
    (found,) = formation.network.nodes[0].folder.glob(f"**/vms/{formation.json('vm', 'show', vm)['vm_id']}")
    return found


def restart_node(formation: Commands, *, down_s: float = 0.0) -> None:
    (node,) = formation.network.nodes
    formation.network.kill(node)
    time.sleep(down_s)
    formation.network.start(node)
    formation.network.wait_until_meshed()


@pytest.mark.deep("apps")
def test_a_container_image_gets_a_container_like_environment(formation: Commands, tmp_path: Path) -> None:
    """The VM's overrides apply, and its stop timeout survives a node restart."""
    base = {entry.name: entry.data for entry in read_cpio(prepare_base(CACHE, report=print).initramfs_path.read_bytes())}
    files = make_tar(
        member("bin/busybox", base["base/bin/busybox"], mode=0o755),
        link("bin/sh", "busybox"),
        member("bin/entry", CONTAINER_SCRIPT, mode=0o755),
        member("etc/hosts", "192.0.2.9 db\n"),
        folder("run", uid=700),
        folder("run/app", uid=700),
        folder("data", 0o750, uid=700),
        member("data/seed", "from the image", uid=700, mode=0o644),
    )
    run = {"Entrypoint": ["/bin/entry", "fixed"], "Cmd": ["default"], "StopSignal": "SIGUSR1"}
    Layout(tmp_path / "image").add_image(files, run=run | {"ExposedPorts": {"80/tcp": {}, "8443/tcp": {}}})
    (tmp_path / "Formfile").write_text("NAME contract\nFROM oci:./image\nMEMORY 192\n")
    formation("image", "build", str(tmp_path))
    flags = ("--user", "700:700", "--workdir", "/not/in/the/image", "--volume", "data=1GiB:/data", "--stop-timeout", "60")
    variables = ("--env", "STOP_DELAY_S=26", "--env", "a.b=two\nlines")
    formation("vm", "create", "contract", "app", *flags, *variables, "--", "given")

    log = log_of(formation, "app").decode()
    assert "not fully configured" not in log
    assert set(re.findall(r"^ok (\S+)$", log, re.MULTILINE)) == CONTAINER_CHECKS, log
    for environment in (("cat", "/proc/1/environ"), ("busybox", "env", "-0")):
        assert "a.b=two\nlines" in formation("vm", "exec", "app", "--", *environment).stdout.split("\0")
    formation("vm", "volume", "add", "app", "later", "1GiB", "--path", "/later")
    assert " /later ext4 " in shell(formation, "app", "cat /proc/1/mounts")

    restart_node(formation)
    formation("vm", "stop", "app")
    assert b"\nworker finished" in log_of(formation, "app")


@pytest.mark.deep("guests")
def test_the_log_is_exact_and_never_blocks_the_service(formation: Commands, tmp_path: Path) -> None:
    """Arbitrary bytes arrive unchanged, even if printed while the node is down. The power button works without a node."""
    formation("vm", "create", "worker", "app")
    payload = b"<" + bytes(range(256)) * 4 + b"x" * 300_000 + b"\r\n\n\xff no newline>"
    (tmp_path / "payload").write_bytes(payload)
    formation("vm", "cp", str(tmp_path / "payload"), "app:/payload")
    shell(formation, "app", "cp /payload /next; mv /next /print")
    wait_for(lambda: payload in log_of(formation, "app"), what="the payload is in the log")

    # The service prints 8 MB, four times what the guest buffers, and then the payload again.
    script = "yes $(seq -s, 300) | head -c 8000000 >/next; cat /payload >>/next; echo END >>/next"
    shell(formation, "app", script + "; setsid sh -c 'sleep 2; mv /next /print' >/dev/null 2>&1 &")
    restart_node(formation, down_s=4)
    wait_for(lambda: payload + b"END\n" in log_of(formation, "app"), what="the output without a node is in the log")
    directory = directory_of(formation, "app")
    assert sum(path.stat().st_size for path in directory.glob("serial.log*")) <= 2 << 20

    (only,) = formation.network.nodes
    formation.network.kill(only)
    try:
        assert press_power_button(directory) == "guest-shutdown"
    finally:
        formation.network.start(only)
        formation.network.wait_until_meshed()
    wait_for(lambda: b"last-words\n" in log_of(formation, "app"), what="the next boot delivers the log", timeout_s=120)


def press_power_button(directory: Path) -> str:
    """Press it through QEMU's control socket, and return the reason of the shutdown that follows."""
    with socket.socket(socket.AF_UNIX) as control:
        control.settimeout(60)
        control.connect(str(directory / "run" / "qmp.sock"))
        control.sendall(b'{"execute": "qmp_capabilities"}\n{"execute": "system_powerdown"}\n')
        with control.makefile() as lines:
            return next(str(m["data"]["reason"]) for m in map(json.loads, lines) if m.get("event") == "SHUTDOWN")


@pytest.mark.deep("guests")
def test_a_failing_service_is_reported_and_leaves_no_processes(formation: Commands) -> None:
    """An out-of-memory kill and a crash loop appear as reasons and events. Each restart kills the old child processes."""
    formation("vm", "create", "worker", "app")
    child = shell(formation, "app", f"{FIND_CHILD}; touch /eat")
    wait_for(lambda: "ran out of memory" in reason_of(formation, "app"), what="the out-of-memory kill shows", timeout_s=120)
    wait_for(lambda: shell(formation, "app", FIND_CHILD) not in ("", child), what="the service restarts")
    assert len(shell(formation, "app", f"{FIND_CHILD}; touch /crash").split()) == 1

    wait_for(lambda: "crash loop" in formation("ps").stdout, what="the crash loop shows")
    assert reason_of(formation, "app") == "crash loop: the service ended with status 3"
    events = formation("vm", "events", "app").stdout
    assert "ran out of memory" in events
    assert "crash loop" in events


@pytest.mark.deep("guests")
def test_a_crash_loop_ends_before_its_report_is_withdrawn(formation: Commands) -> None:
    formation("vm", "create", "worker", "app")
    shell(formation, "app", "touch /crash")
    wait_for(lambda: "crash loop" in reason_of(formation, "app"), what="the crash loop shows")
    shell(formation, "app", "rm /crash")
    wait_for(lambda: "was restarted" in reason_of(formation, "app"), what="the crash loop ends", timeout_s=120)


@pytest.mark.deep("guests")
def test_a_guest_returns_space_and_keeps_time(formation: Commands) -> None:
    """Deleted files free the host's disk, a pause leaves the clock right, and a restart keeps /etc/hosts and the volume."""
    formation("vm", "create", "worker", "app", "--volume", "data=1GiB:/etc/data")
    disks = [directory_of(formation, "app") / name for name in ("disk.raw", "volume-data.raw")]
    shell(formation, "app", "for big in /big /etc/data/big; do yes | head -c 20000000 >$big; done; sync")
    full = [disk.stat().st_blocks * 512 for disk in disks]
    shell(formation, "app", "rm /big /etc/data/big; echo kept >/etc/data/file; echo 192.0.2.9 db >>/etc/hosts; sync")
    for disk, size_bytes in zip(disks, full, strict=True):
        wait_for(
            lambda disk=disk, size=size_bytes: disk.stat().st_blocks * 512 < size - 15_000_000, what=f"{disk.name} shrinks"
        )

    formation("vm", "pause", "app")
    time.sleep(4)
    formation("vm", "resume", "app")
    before_s = int(time.time())
    assert before_s - 1 <= int(shell(formation, "app", "date +%s")) <= time.time() + 1

    formation("vm", "restart", "app")
    ipv4 = formation.json("vm", "show", "app")["mesh_ipv4"]
    assert shell(formation, "app", "ls -A /etc/data; cat /etc/hosts").splitlines() == [
        *("file", "127.0.0.1\tlocalhost", "::1\tlocalhost", "192.0.2.9 db"),
        f"{ipv4}\tapp\t# mesh" if ipv4 else "10.0.2.15\tapp",
    ]


@pytest.mark.deep("apps")
def test_postgresql_keeps_its_rows(formation: Commands) -> None:
    """PostgreSQL initialises a new volume, accepts the password over TCP, and shuts down cleanly."""
    build_app(formation, "postgres")
    formation("vm", "create", "postgres", "db", *POSTGRES_FLAGS, timeout_s=600)
    sql(formation, "db", "CREATE TABLE t AS SELECT generate_series(1, 100) AS n")
    formation("vm", "restart", "db")
    query = f"PGPASSWORD={PASSWORD} psql -h db -U postgres -Atc 'SELECT sum(n) FROM t'"
    wait_for(lambda: shell(formation, "db", f"{query} || :") == "5050", what="the rows are there")
    log = log_of(formation, "db").decode()
    assert log.count("received fast shutdown request") == 2, log
    assert "automatic recovery" not in log


@pytest.mark.deep("apps")
def test_mariadb_serves_its_database(formation: Commands) -> None:
    """It runs as a non-root user, with its data on a new volume."""
    build_app(formation, "mariadb")
    flags = ("--env", f"MARIADB_ROOT_PASSWORD={PASSWORD}", "--env", "MARIADB_DATABASE=shop", "--user", "mysql")
    formation("vm", "create", "mariadb", "db", *flags, "--volume", "data=1GiB:/var/lib/mysql", timeout_s=600)
    query = f"mariadb -h db -uroot -p{PASSWORD} -Ne 'CREATE TABLE shop.t AS SELECT 42; SELECT * FROM shop.t; SHOW DATABASES'"
    expected = ["42", "information_schema", "mysql", "performance_schema", "shop", "sys"]
    wait_for(lambda: shell(formation, "db", f"{query} || :").split() == expected, what="the database answers")
    formation("vm", "stop", "db")
    assert log_of(formation, "db").count(b"mariadbd: Shutdown complete") == 2


@pytest.mark.deep("apps")
def test_redis_saves_when_it_stops(formation: Commands) -> None:
    """Arguments replace CMD, and the stop signal reaches the server behind the entrypoint."""
    build_app(formation, "redis")
    formation("vm", "create", "redis", "cache", "--volume", "data=1GiB:/data", "--", "--save", "3600", "1")
    assert shell(formation, "cache", "redis-cli set colour blue") == "OK"
    formation("vm", "restart", "cache")
    assert shell(formation, "cache", "redis-cli get colour; ls -A /data; stat -c %U /proc/1").split() == [
        *("blue", "dump.rdb", "redis")
    ]


@pytest.mark.parametrize("is_root", [True, False], ids=["root", "unprivileged"])
@pytest.mark.deep("apps")
def test_nginx_logs_its_requests(formation: Commands, is_root: bool) -> None:
    """nginx serves the image's page from a volume on port 80 and logs to /dev/stdout. The unprivileged case uses tini."""
    build_app(formation, "nginx")
    command = ("--", "nginx.sh", "nginx", "-c", "/etc/nginx/unprivileged.conf", "-g", "daemon off;")
    flags = () if is_root else ("--user", "www-data", "--entrypoint", "tini", "--", *command)
    formation("vm", "create", "nginx", "web", "--volume", "pages=1GiB:/usr/share/nginx/html", *flags)
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with opener.open(f"http://127.0.0.1:{host_port(formation, 'web', 80)}/?probe", timeout=30) as response:
        assert b"Welcome to nginx" in response.read()
    formation("vm", "stop", "web")
    log = log_of(formation, "web").decode()
    assert '"GET /?probe HTTP/1.1" 200' in log
    assert "Tini is not running as PID 1" not in log
    assert "did not stop within" not in log


@pytest.mark.deep("guests")
def test_jobs_report_their_status_and_whole_output(formation: Commands) -> None:
    """The scheduled job is created first, so that its tick comes while the others run."""
    run = ("run", "--rm", "--entrypoint", "", "worker")
    script = "[ ! -e /seen ] || echo stale; touch /seen; echo tick"
    formation("create", "worker", "cron", "--schedule", "* * * * *", "--entrypoint", "sh", "--", "-c", script)

    # More than the guest's buffer holds.
    done = formation(*run, "--", "sh", "-c", "seq 400000; printf end >&2; exit 3", status=3)
    assert done.stdout == "".join(f"{number}\n" for number in range(1, 400_001)) + "end"
    assert "cannot run nothing" in formation(*run, "nothing", status=127).stdout

    script = "echo before; until [ -e /go ]; do sleep 0.2; done; sleep 3; echo after"
    formation("create", "worker", "once", "--job", "--entrypoint", "sh", "--", "-c", script)
    shell(formation, "once", "touch /go")
    restart_node(formation, down_s=5.0)
    formation("vm", "wait", "once", "--for", "completed")
    assert formation("job", "logs", "once").stdout == "before\nafter\n"

    def completed_runs() -> list[int]:
        return [run["number"] for run in formation.json("job", "runs", "cron") if run["exit_status"] == 0]

    wait_for(lambda: bool(completed_runs()), what="a tick", timeout_s=240)
    assert formation("job", "logs", "cron", str(completed_runs()[-1])).stdout == "tick\n"
    assert sorted(vm["spec"]["name"] for vm in formation.json("ps")) == ["cron", "once"]
    wait_for(lambda: "exited (0)" in formation("ps").stdout, what="the result in ps")
