"""Two services of a Compose file mount one volume: in their app VM, and through a file server that crashes."""

import os
import signal
import subprocess
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

import formation.client
from formation.client.cloud import Vm
from tests.e2e.conftest import Commands, hypervisors_of, wait_for
from tests.e2e.test_client import Remote, remote

__all__ = ["remote"]

pytestmark = [
    pytest.mark.deep("apps"),
    pytest.mark.vm,
    pytest.mark.processes,
    pytest.mark.slow,
    pytest.mark.timeout(900),
    pytest.mark.skipif(os.geteuid() != 0, reason="the mesh may need root"),
]

PATIENCE_S = 300
FORMFILE = """\
NAME site
FROM busybox
COPY --chown=33:34 seed /data
COPY flock /bin/flock
COPY probe /bin/probe
ENTRYPOINT ["sleep", "1d"]
"""
COMPOSE = """\
x-formation: {memory: 192MiB, volume_size: 1GiB}
services:
  web:
    image: site
    hostname: same
    user: "33:34"
    volumes: [data:/data, ./config:/config]
  worker:
    image: site
    hostname: same
    volumes: [data:/data, ./config:/config:ro, {type: volume, source: data, target: /part, volume: {subpath: a/b}}]
volumes: {data: {}}
"""
# Debian's busybox has no flock. This one locks descriptor 3, and prints whether that was possible.
FLOCK = """\
#include <errno.h>
#include <stdio.h>
#include <sys/file.h>
int main(void) { return puts(!flock(3, LOCK_EX | LOCK_NB) ? "locked" : errno == EWOULDBLOCK ? "taken" : "failed") < 0; }
"""
# With an argument, it waits for a second probe, and prints what has connected the two. SQLite's WAL mode needs the mapping.
PROBE = """\
#include <fcntl.h>
#include <stdio.h>
#include <sys/inotify.h>
#include <sys/mman.h>
#include <sys/socket.h>
#include <sys/syscall.h>
#include <sys/un.h>
#include <unistd.h>
int main(int count, char **arguments) {
    struct sockaddr_un address = {AF_UNIX, "/data/socket"};
    int channel = socket(AF_UNIX, SOCK_STREAM, 0), file = open("/data/mapped", O_RDWR | O_CREAT, 0666), events = inotify_init();
    char event[256], *memory = ftruncate(file, 1) ? NULL : mmap(NULL, 1, PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
    alarm(60);
    if (count == 1) {
        while (connect(channel, (void *)&address, sizeof address)) usleep(100000);
        *memory = 1;
        return syscall(SYS_renameat2, AT_FDCWD, "/data/mapped", AT_FDCWD, "/data/moved", 1 /* RENAME_NOREPLACE */);
    }
    inotify_add_watch(events, "/data", IN_MOVED_TO);
    if (bind(channel, (void *)&address, sizeof address) || listen(channel, 1)) return 1;
    if (accept(channel, NULL, NULL) > 0) puts("socket");
    if (read(events, event, sizeof event) > 0) puts("inotify");
    if (*memory) puts("mmap");
}
"""
APPEND = "for i in $(seq 20); do echo line; usleep 50000; done >>/data/log"
# Holds a lock and an open file, and appends a line to it for each one that the test sends.
HOLDER = """
mkfifo /tmp/lines
setsid sh -c 'exec 3>>/data/held 4<>/tmp/lines; flock >/tmp/locked
    while read -r line <&4; do echo "$line" >&3; done' </dev/null >/dev/null 2>&1 &
until [ -s /tmp/locked ]; do sleep 0.1; done; cat /tmp/locked
"""
TRY_LOCK = "exec 3>>/data/held; flock"


def sh(vm: Vm, script: str, user: str = "") -> str:
    done = vm.run("sh", "-c", script, user=user)
    assert (done.status, done.errors) == (0, b""), done
    return done.output.decode().strip()


def deploy(cli: Commands, project: Path) -> None:
    files = {"Formfile": FORMFILE, "compose.yaml": COMPOSE, "config/app.conf": "copied"}
    for name, text in (files | {f"seed/{number}": f"{number}\n" for number in range(20)}).items():
        (project / name).parent.mkdir(parents=True, exist_ok=True)
        (project / name).write_text(text)
    os.chown(project / "config/app.conf", 33, 34)
    for name, source in (("flock", FLOCK), ("probe", PROBE)):
        subprocess.run(["musl-gcc", "-static", "-o", project / name, "-xc", "-"], input=source, text=True, check=True)
    cli("image", "build", str(project))
    assert "network file system" not in cli("up", "-f", str(project / "compose.yaml"), timeout_s=PATIENCE_S).stderr


def test_containers_share_a_volume_as_in_docker(remote: Remote, tmp_path: Path) -> None:
    deploy(remote.formation, tmp_path / "shop")
    with formation.client.connect(remote.address, account_key=remote.key_file) as cloud, ThreadPoolExecutor() as pool:
        web, worker = (cloud.vms.get(f"shop-{name}") for name in ("web", "worker"))
        waiting = pool.submit(sh, web, f"probe wait; {APPEND}")
        sh(worker, f"probe && {APPEND}")
        assert waiting.result().split() == ["socket", "inotify", "mmap"]
        assert sh(web, "grep -c line /data/log") == "40"
        assert sh(web, HOLDER.replace("3>>/data/held", "3</data")) == "locked"
        assert sh(worker, "exec 3</data; flock") == "taken"
        sh(web, "mkdir /data/d; exec 3>/data/d/open; rm /data/d/open; rmdir /data/d")


def test_separate_vms_share_a_volume_survive_its_server_and_are_regrouped(remote: Remote, tmp_path: Path) -> None:
    cli = remote.formation
    deploy(cli, tmp_path / "shop")
    cli("app", "regroup", "shop", "--separate", timeout_s=PATIENCE_S)
    assert "network file system" in cli("plan", "-f", str(tmp_path / "shop/compose.yaml")).stdout
    with formation.client.connect(remote.address, account_key=remote.key_file) as cloud:
        web, worker, server = (cloud.vms.get(f"shop-{name}") for name in ("web", "worker", "shared-files"))

        # Both have started at once, and one of them has filled the volume.
        assert sh(web, "stat -c %u:%g /data /data/7; cat /data/[0-9]* | wc -l; ls -A /data | wc -l") == "33:34\n33:34\n20\n21"
        sh(web, "echo one >/data/note; echo ' changed' >>/config/app.conf", user="33:34")
        assert sh(worker, "cat /data/note /config/app.conf; echo two >/part/inner") == "one\ncopied changed"
        assert sh(web, "cat /data/a/b/inner") == "two"
        assert b"Read-only" in worker.run("touch", "/config/new").errors

        # The manual and the plan's warning name this limit of NFS.
        assert sh(web, "exec 3</data/note; flock") == "failed"
        assert sh(web, HOLDER) == "locked"
        assert sh(worker, TRY_LOCK) == "taken"
        sh(worker, "echo last >/data/acknowledged")
        (killed,) = hypervisors_of(server.id)
        os.kill(killed, signal.SIGKILL)
        sh(web, "echo meanwhile >/tmp/lines")
        assert sh(web, "cat /data/acknowledged") == "last"
        assert sh(worker, TRY_LOCK) == "taken"
        wait_for(lambda: sh(web, "cat /data/held") == "meanwhile", what="the open file is still written")
        wait_for(lambda: sh(worker, "cat /data/held") == "meanwhile", what="the other service sees that")

        # A guest with unwritten data powers off by itself, although its server is gone.
        cli("vm", "stop", "shop-shared-files")
        sh(web, "echo unwritten >/tmp/lines")
        cli("vm", "stop", "shop-web")
        wait_for(lambda: b"reboot: Power down" in b"".join(web.logs()), what="the guest's kernel has logged its power-off")

        cli("compose", "-p", "shop", "start", timeout_s=PATIENCE_S)
        cli("app", "regroup", "shop", timeout_s=PATIENCE_S)
        assert {vm.name for vm in cloud.vms.list()} == {"shop--vm", "shop-web", "shop-worker"}
        # A former VM can still raise its priority, but cannot mount the other services' disks.
        script = "renice -n -1 -p $$; ! mount -t tmpfs none /tmp 2>&- && cat /data/acknowledged /part/inner /config/app.conf"
        assert sh(cloud.vms.get("shop-worker"), script) == "last\ntwo\ncopied changed"


def test_replicas_share_a_volume_and_a_name(remote: Remote, tmp_path: Path) -> None:
    cli, compose = remote.formation, ("compose", "-f", str(tmp_path / "shop/compose.yaml"))
    deploy(cli, tmp_path / "shop")
    cli(*compose, "up", "-d", "--scale", "worker=2", timeout_s=PATIENCE_S)
    cli("vm", "scale", "shop-worker", "--replicas", "3")
    cli("vm", "wait", "shop-worker-3")
    with formation.client.connect(remote.address, account_key=remote.key_file) as cloud, ThreadPoolExecutor() as pool:
        web, workers = cloud.vms.get("shop-web"), [cloud.vms.get(f"shop-worker-{number}") for number in (1, 2, 3)]
        assert "shop-shared-files" not in {vm.name for vm in cloud.vms.list()}
        waiting = pool.submit(sh, workers[0], "probe wait")
        sh(workers[2], "probe")
        assert waiting.result().split() == ["socket", "inotify", "mmap"]
        assert sh(web, "nslookup -type=a worker | grep -c ^Name") == "3"
        cli(*compose, "up", "-d", timeout_s=PATIENCE_S)
        assert sh(cloud.vms.get("shop-worker"), "ls /data/moved") == "/data/moved"
