"""A service on the host is confined as the same one in Docker's real engine, item by item."""

import pytest

from tests.e2e.homelab.images import Image
from tests.e2e.homelab.lan import MARKS, home_lan

pytestmark = [pytest.mark.deep("host"), *MARKS]
# A filter rejects a call before the kernel has looked at its invalid arguments.
_REFUSED_CALLS = """
import ctypes, errno, os, signal, sys
libc = ctypes.CDLL(None, use_errno=True)
for number in range(512):
    if (pid := os.fork()) == 0:
        signal.alarm(1)
        result = libc.syscall(number, *[ctypes.c_long(-2)] * 6)
        os._exit(7 if result == -1 and ctypes.get_errno() in (errno.EPERM, errno.ENOSYS) else 0)
    if os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) == 7:
        print(number)
"""
PROBE = Image(debian=("python3-minimal", "libpython3.11-stdlib"), files={"/refused_calls.py": _REFUSED_CALLS})
EQUAL = {
    "capabilities": "grep ^Cap /proc/self/status",
    "seccomp": "grep -E '^(Seccomp|NoNewPrivs):' /proc/self/status",
    "user": "id -u; id -g; cat /proc/self/uid_map",
    "priority": "cut -d' ' -f19 /proc/1/stat; cat /proc/1/oom_score_adj",
    "user namespace": "unshare -U true 2>&1 || true",
    "mount": "mount -t tmpfs none /tmp 2>&1 || true",
    "block device": "mknod /dev/disk b 7 0; (true </dev/disk) 2>&1 || true; rm /dev/disk",
    "kernel log": "dmesg 2>&1 | head -1",
    "kernel setting": "(echo 1 >/proc/sys/vm/stat_refresh) 2>&1 || true",
    "clock": "date -s @$(date +%s) 2>&1 >/dev/null || true",
    "network": "ip link add type dummy 2>&1 || true",
}
NO_MORE = {
    "devices": "find /dev -type c -o -type b | xargs stat -c '%t:%T %a'",
    "readable kernel files": "for f in /proc/* /sys/firmware /sys/devices/virtual/powercap; do"
    ' case $f in /proc/[0-9]*) continue; esac; grep -q " $f " /proc/mounts || echo $f; done',
    "writable kernel files": "find /proc /sys -path '/proc/[0-9]*' -prune -o -type f -perm -200 -print 2>/dev/null |"
    " while read -r f; do [ -w $f ] && echo $f; done; true",
}
NAMESPACES = ("pid", "mnt", "net", "ipc", "uts", "cgroup")


@pytest.fixture(scope="module")
def outputs():
    """Returns the outputs of a script on the host, and in Docker."""
    with home_lan() as lan:
        lan.publish("probe", PROBE)
        attic, project = lan.add_node("attic"), lan.project("probe", "services: {app: {image: probe}}")
        attic.formation("up", "--on-host", "--yes", cwd=project)

        def run(script):
            (project / "script").write_text(script)
            return [attic.run(f"{each} compose exec -T app sh <script", cwd=project) for each in ("formation", "docker")]

        with attic.running_docker():
            attic.run("docker compose up -d", cwd=project)
            run.node = attic
            yield run


@pytest.mark.parametrize("item", EQUAL)
def test_it_has_the_same(outputs, item):
    ours, dockers = outputs(EQUAL[item])
    assert ours == dockers != ""


@pytest.mark.parametrize("item", NO_MORE)
def test_it_has_no_more(outputs, item):
    ours, dockers = (set(each.splitlines()) for each in outputs(NO_MORE[item]))
    assert ours <= dockers != set()


def test_it_makes_no_call_that_docker_refuses(outputs):
    ours, dockers = (set(each.split()) for each in outputs("python3 /refused_calls.py"))
    assert ours >= dockers != set()


def test_it_has_its_own_namespaces(outputs):
    script = f"cd /proc/self/ns; for each in {' '.join(NAMESPACES)}; do readlink $each; done"
    ours, _ = outputs(script)
    assert len(set(ours.split()) - set(outputs.node.run(script).split())) == len(NAMESPACES)


def test_it_reaches_nothing_of_the_node(outputs):
    node = outputs.node
    node.start("exec python3 -m http.server 8000")
    node.run("curl -sS --retry 9 --retry-connrefused http://127.0.0.1:8000/")
    names = "-name '*.key' -o -name '*.sock' -o -name '*.raw' -o -name '*.qcow2' -o -name config.toml"
    found, _ = outputs(f"find / /proc/1/root/ /proc/1/cwd/ -path /proc -prune -o \\( {names} \\) -print 2>/dev/null; true")
    assert found == ""
    ours, dockers = outputs(f"nc -w 2 {node.address} 8000 </dev/null 2>/dev/null; echo $?")
    assert (ours, dockers) == ("1\n", "0\n")
