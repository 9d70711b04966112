"""The effect of each Formfile instruction and VM setting, as seen inside the guest."""

from __future__ import annotations

import math
import random
import shutil
from dataclasses import replace
from pathlib import Path

import msgspec
import pytest
import structlog
import trio

from formation.core.model.secret import Secret, Secrets
from formation.core.spec import PortMap
from formation.net.service import NetService
from formation.pack.guest import AGENT_PROGRAM
from formation.vmm.devices.boot_request import boot_request
from formation.vmm.hypervisor.detect import PROGRAM
from formation.vmm.hypervisor.interface import BootedVm
from tests.unit.vmm.fakes import record
from tests.unit.vmm.machines import VM
from tests.unit.vmm.real_guest.test_changes import ask, running

log = structlog.get_logger(__name__)

pytestmark = [
    pytest.mark.vm,
    pytest.mark.slow,
    pytest.mark.timeout(300),
    pytest.mark.skipif(shutil.which(PROGRAM) is None, reason="QEMU is not installed: apt install qemu-system-x86"),
    pytest.mark.skipif(shutil.which("apt-get") is None, reason="the guest's kernel comes from a Debian package"),
]

FORMFILE = """NAME probe
FROM busybox
VCPU 2
MEMORY 256
DISK 2
COPY app /srv/app
WORKDIR /srv/app
ENV EVERYWHERE='of the image'
ENV --scope=user:ada EDITOR=vi
ENV --scope=service:probe ONLY_SERVICE=1
USER username:ada groups:web
EXPOSE 8080/tcp
ENTRYPOINT ["./serve", "two words"]
"""
# The service opens a second port that is not exposed.
SERVE = """#!/bin/sh
echo "$1: $DB_PASSWORD" >/tmp/said
echo $$ >/tmp/pid
httpd -p 8081 -h /tmp
exec httpd -f -p 8080 -h /srv/app
"""
SECRETS = Secrets(
    account="did:key:z", salt=bytes(32), secrets=(Secret("DB_PASSWORD", b"hunter2\n", True), Secret("tls.key", b"\0key"))
)
# The process that `ENTRYPOINT` started.
SERVICE = "pid=$(cat /tmp/pid); "


async def environment(vm: BootedVm, script: str) -> dict[str, str]:
    return dict(line.split("=", 1) for line in (await ask(vm, script)).splitlines() if "=" in line)


@pytest.mark.deep("guests")
async def test_each_formfile_instruction_takes_effect_in_the_guest(tmp_path: Path) -> None:
    """Covers vCPUs, memory, disk, user, groups, working directory, scoped variables, secrets, the service and its ports."""
    app = tmp_path / "context" / "app"
    app.mkdir(parents=True)
    (app / "serve").write_text(SERVE)
    (app / "serve").chmod(0o755)
    (app / "index.html").write_text("hello")
    (app.parent / "Formfile").write_text(FORMFILE)
    net = NetService(data_dir=tmp_path / "net", public_address="127.0.0.1", rng=random.Random())
    async with running(tmp_path, app.parent) as (hypervisor, image):
        config = image.manifest.config
        settings = {
            "vcpus": config.vcpus,
            "memory_mib": config.memory_mib,
            "disk_gib": config.disk_gib,
            "env": {"OF_THE_VM": "1"},
        }
        wanted = record(VM, publish=tuple(PortMap(port, "tcp", 0) for port, _ in config.expose), **settings)
        nic = await net.attach_nic(VM, wanted.spec.publish)
        # Set the user as an imported image would.
        manifest = msgspec.structs.replace(image.manifest, config=msgspec.structs.replace(config, user="ada"))
        request = boot_request(wanted, image=replace(image, manifest=manifest), nic=nic, runs_until_s=math.inf, secrets=SECRETS)
        vm = await hypervisor.boot_vm(request)
        with trio.fail_after(120):
            log.info("measured", boot_ms=await vm.wait_ready())

        assert await ask(vm, "nproc") == "2"
        assert 200 < int(await ask(vm, "awk '/MemTotal/ { print int($2 / 1024) }' /proc/meminfo")) <= 256
        assert await ask(vm, "cat /sys/block/vda/size") == str(2 << 21)
        assert 1900 < int(await ask(vm, "df -m / | awk 'END { print $2 }'")) <= 2048

        assert await ask(vm, SERVICE + "awk '/^[UG]id/ { print $2 }' /proc/$pid/status; readlink /proc/$pid/cwd") == (
            "1000\n1000\n/srv/app"
        )
        assert await ask(vm, "id ada") == "uid=1000(ada) gid=1000(ada) groups=1000(ada),2000(web)"
        of_service = await environment(vm, SERVICE + "tr '\\0' '\\n' </proc/$pid/environ")
        expected = {
            "EVERYWHERE": "of the image",
            "ONLY_SERVICE": "1",
            "OF_THE_VM": "1",
            "DB_PASSWORD": "hunter2",
            "USER": "ada",
        }
        assert expected.items() <= of_service.items()
        assert "EDITOR" not in of_service
        of_ada = await environment(vm, "env -i busybox su - ada -c env")
        assert {"EVERYWHERE": "of the image", "EDITOR": "vi"}.items() <= of_ada.items()
        assert not {"ONLY_SERVICE", "DB_PASSWORD"} & of_ada.keys()

        assert await ask(vm, "cat /tmp/said") == "two words: hunter2"
        assert await ask(vm, "cd /run/secrets && stat -c '%n %U %a' *") == "DB_PASSWORD ada 400\ntls.key ada 400"
        assert await ask(vm, "od -An -tx1 /run/secrets/tls.key") == "00 6b 65 79"
        # The secret is neither on the guest's disk nor in an initrd on the node's disk.
        assert await ask(vm, "rm /tmp/said; sync; grep -rl hunter2 /run/formation/disk") == ""
        assert not [path for path in (tmp_path / "vms").rglob("*.cpio") if b"hunter2" in path.read_bytes()]

        (port,) = nic.ports
        assert await fetch(port.host_port) == b"hello"
        for number, status in ((8080, 0), (8081, 0), (8082, 1)):
            assert (await vm.agent.run((AGENT_PROGRAM, "connect", str(number)), timeout_s=20))[0] == status
        # The port that is not exposed is not published.
        assert [port.guest_port for port in nic.ports] == [8080]


async def fetch(port: int) -> bytes:
    """Return the body of the HTTP response from a local port."""
    stream = await trio.open_tcp_stream("127.0.0.1", port)
    async with stream:
        await stream.send_all(b"GET / HTTP/1.0\r\n\r\n")
        return b"".join([bytes(piece) async for piece in stream]).partition(b"\r\n\r\n")[2]
