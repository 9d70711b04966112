"""A real guest with a private configuration and guest options, and a search for its secrets everywhere else."""

from __future__ import annotations

import base64
import random
from contextlib import suppress
from pathlib import Path
from urllib.request import urlopen

import pytest

import formation.client
from formation.client.cloud import Cloud, Vm
from formation.client.keystore import Signer
from formation.client.vms.private import encode_private, send_secrets
from formation.core.errors import ConflictError
from formation.core.health import HealthCheck
from formation.core.model.workload.guest import GuestOptions, Tmpfs
from formation.core.model.workload.member import AppMember
from formation.core.model.workload.private import PrivateConfig, PrivateFile
from formation.core.spec import PortMap, VolumeSpec
from tests.e2e.conftest import ROOT, paths_under, wait_for
from tests.e2e.test_client import Remote, remote
from tests.processes import command_lines

__all__ = ["remote"]

pytestmark = [pytest.mark.deep("guests"), pytest.mark.vm, pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(600)]

# Every private value contains it. It is not in this file's text, which is in the memory of processes with public arguments.
CANARY = "kanarie"[::-1] + "7f3a"
PUBLIC = "public-marker-7f3a"
# It binds to its hostname, and refuses to start with a bad token.
SERVICE = """
[ "$(cat /run/secrets/TOKEN)" != bad ] || { echo "cannot log in with $PASSWORD"; exit 1; }
trap 'echo got USR1; exit' USR1
echo $$ >/tmp/pid; echo "$1" >/tmp/index.html
httpd -f -p "$(awk -v name="$HOSTNAME" '$2 == name { print $1 }' /etc/hosts):8080" -h /tmp & wait
"""
ODD = {"spring.main-class": "a b", "1 ü$(x)": "", "LINES": "one\n two\n", "PASSWORD": f"{CANARY}-env", "LEVEL": "private"}
CONFIG = PrivateConfig(
    env=ODD | {f"V{number}": f"{CANARY}{number}" for number in range(600)},
    files=(
        PrivateFile(path="/etc/profile", content=f"{CANARY}-over".encode(), mode=0o440, gid=77),
        PrivateFile(path="/my data/new dir/a'b.conf", content=f"{CANARY}-inside".encode(), mode=0o600),
        PrivateFile(path="/run/secrets/key", content=f"{CANARY}-key".encode(), mode=0o400, uid=5, gid=6),
        PrivateFile(path="/late/big", content=CANARY.encode() + random.Random(1).randbytes(1_000_000)),
    ),
    entrypoint=("sh", "-c", SERVICE, "service"),
    args=(f"{CANARY}-argument",),
    health_command=("sh", "-c", f'[ ! -e /tmp/sick ] || ! echo "{CANARY}-health $PASSWORD"'),
)
OPTIONS = GuestOptions(
    hostname="web_1.example.org",
    extra_hosts=(("mail.example.org", "192.0.2.7"),),
    sysctls={"net.core.somaxconn": "777", "net.no.such": "1"},
    tmpfs=(Tmpfs(path="/tmp", size_mib=9), Tmpfs(path="/my data/cache"), Tmpfs(path="/run")),
    shm_size_mib=7,
    stop_signal=10,
    groups=("4242", "root"),
    is_root_read_only=True,
)


def sh(vm: Vm, script: str, user: str = "") -> str:
    done = vm.run("sh", "-c", script, user=user)
    assert done.status == 0, done
    return done.output.decode().strip()


def variables(output: bytes) -> dict[str, str]:
    return dict(item.split("=", 1) for item in output.decode().split("\0") if item)


def places_with(text: str, remote: Remote, cloud: Cloud) -> set[str]:
    """Search the node's files, the API's responses and all process arguments, except where secrets belong."""
    (node,) = remote.formation.network.nodes
    found: dict[str, bytes] = {}
    for path in paths_under(node.folder):
        # Disks are searched from inside.
        if path.is_file() and path.parent.name != "secrets" and path.suffix != ".raw":
            with suppress(OSError):
                found[f"file {path.name}"] = found.get(f"file {path.name}", b"") + path.read_bytes()
    for route in ("vms", "vms/web", "vms/web/why", "nodes", "status", "state", "apps", "backups", "doctor"):
        found[f"api {route}"] = repr(cloud.api.get(f"/v1/{route}")).encode()
    found["api events"] = repr(list(cloud.events(since="1h", follow=False))).encode()
    found["api log"] = b"".join(cloud.api.stream("/v1/log", {"tail": "2000"}))
    found["arguments"] = b"".join(command_lines().values())
    plain = text.encode()
    forms = (plain, plain.hex().encode(), *(base64.b64encode(plain[skip:])[:-4] for skip in range(3)))
    return {name for name, content in found.items() if any(form in content for form in forms)}


def test_private_configuration_reaches_the_guest_and_nothing_else(remote: Remote, tmp_path: Path) -> None:
    cli, signer = remote.formation, Signer(remote.key.account_id, remote.key)
    cli("image", "build", str(ROOT / "examples" / "hello"))
    with formation.client.connect(remote.address, account_key=remote.key_file) as cloud:
        vm = cloud.vms.create(
            "hello",
            name="web",
            user="1234:1235",
            env={"LEVEL": "public", "MARK": PUBLIC},
            publish=[PortMap(8080, "tcp", 0)],
            volumes=(VolumeSpec(name="data", size_gib=1, path="/my data"), VolumeSpec(name="run", size_gib=1, path="/run/db")),
            health=HealthCheck(command=("false",), interval_s=1, retries=100, start_period_s=0, timeout_s=60),
            secrets=send_secrets(cloud.api, encode_private(CONFIG, signer, label="shop/web")),
            guest=OPTIONS,
            app=AppMember(app="shop", service="web"),
        ).wait_ready(timeout_s=300)
        check_guest(vm)

        # A new volume is filled from the directory that it covers, but not with a private file.
        cli("vm", "volume", "add", "web", "late", "1GiB", "--path", "/late", "--timeout", "5m")
        assert sh(vm, f"grep -c {CANARY} /late/big; mount -o bind /late /tmp/v; wc -c </tmp/v/big; umount /tmp/v") == "1\n0"

        sh(vm, "touch /tmp/sick")
        wait_for(
            lambda: f"{CANARY}-health".encode() in b"".join(vm.logs()),
            what="the check's output is in the VM's log",
            timeout_s=120,
        )
        sh(vm, "rm /tmp/sick")

        (tmp_path / "token").write_text(f"{CANARY}-token")
        cli("vm", "update", "web", "--secret-env", f"TOKEN=@{tmp_path / 'token'}")
        assert b"got USR1" in b"".join(vm.logs(lines=2000))
        with pytest.raises(ConflictError, match="reverted"):
            vm.set_secrets({"TOKEN": "bad"}, timeout_s=300)
        assert "it has TOKEN" in cli("vm", "update", "web", "--unset-secret", "OTHER", status=5).stderr
        vm = vm.wait_ready(timeout_s=300)
        of_service = variables(vm.run("sh", "-c", "cat /proc/$(cat /tmp/pid)/environ").output)
        assert (of_service["TOKEN"], of_service["PASSWORD"]) == (f"{CANARY}-token", f"{CANARY}-env")

        # The search finds a public variable in the stored state and in the API, so it would find a private one.
        public = places_with(PUBLIC, remote, cloud)
        assert {"api vms", "api events"} <= public
        # It is in the write-ahead log, or already in the database.
        assert any(name.startswith(("file state", "file 0000")) for name in public), public
        assert {"file node.log", "api log", "arguments"} <= places_with(vm.id, remote, cloud)
        # The guest has printed its secrets, and only its owner can read its log.
        assert places_with(CANARY, remote, cloud) == {"file serial.log"}


def check_guest(vm: Vm) -> None:
    expected = CONFIG.env | {"MARK": PUBLIC, "HOSTNAME": OPTIONS.hostname}
    for program in (("sh", "-c", "cat /proc/$(cat /tmp/pid)/environ"), ("cat", "/proc/self/environ")):
        assert expected.items() <= variables(vm.run(*program).output).items()
    for file, owner in zip(CONFIG.files, ("1234:77", "1234:1235", "5:6", "1234:1235"), strict=True):
        assert vm.run("cat", file.path).output == file.content
        assert vm.run("stat", "-c", "%u:%g %a", file.path).output.decode() == f"{owner} {file.mode:o}\n"
    assert sh(vm, "ls /run/secrets") == "key"
    assert sh(vm, f"sync; grep -rl {CANARY} /run/formation/disk; stat -c %s /run/formation/disk/upper/late/big") == "0"
    assert sh(vm, f"mkdir /tmp/v; mount -o bind '/my data' /tmp/v; grep -rl {CANARY} /tmp/v; umount /tmp/v") == ""

    assert sh(vm, "hostname; cat /proc/sys/net/core/somaxconn; grep -c '^192.0.2.7.mail.example.org' /etc/hosts").split() == [
        *(OPTIONS.hostname, "777", "1")
    ]
    assert set(sh(vm, "grep ^Groups /proc/$(cat /tmp/pid)/status").split()[1:]) == {"0", "1235", "4242"}
    assert sh(vm, "df -m /tmp /dev/shm | awk 'NR > 1 { print $2 }'").split() == ["9", "7"]
    assert sh(vm, "stat -f -c %T '/my data/cache'; grep -c '^/dev/vd. /run/db ' /proc/mounts").split() == ["tmpfs", "1"]
    assert "Read-only" in sh(vm, "touch '/my data/x' /run/x && ! touch /x 2>&1")
    assert b"cannot set the sysctl net/no/such" in b"".join(vm.logs())

    # The hostname has the mesh address, and both paths of a published port lead to the service that is bound to it.
    page, (port,) = f"{CANARY}-argument", vm.ports
    assert not sh(vm, "grep web_1 /etc/hosts").startswith("10.0.2.15")
    wait_for(
        lambda: page in vm.run("wget", "-qO-", "http://10.0.2.15:8080/").output.decode(),
        what="the first interface serves the port",
        timeout_s=120,
    )
    with urlopen(f"http://{vm.address}:{port.host_port}/", timeout=60) as response:
        assert response.read().decode().strip() == page
