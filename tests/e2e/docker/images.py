"""The scenarios' images, which are busybox with the scripts of `programs`."""

from __future__ import annotations

import subprocess
import tarfile
from pathlib import Path

from tests.unit.pack.container_images import Layout, LocalRegistry, folder, link, make_tar, member

PROGRAMS = Path(__file__).with_name("programs")
_OLD = {"mtime": 1_600_000_000}
_APP = {"uid": 1000, "gid": 1000, **_OLD}
_PASSWD = "root:x:0:0::/root:/bin/sh\napp:x:1000:1000::/home/app:/bin/sh\n"
_GROUP = "root:x:0:\napp:x:1000:\nstaff:x:50:app\nvideo:x:44:\n"
_BASE = {"Env": ["PATH=/bin", "FROM_IMAGE=image"], "Cmd": ["idle"]}
_CONFIGURED = {"Entrypoint": ["idle", "entry"], "Cmd": ["cmd"], "User": "app", "WorkingDir": "/seeded", "StopSignal": "SIGINT"}
# Name -> its configuration, and its /version. `publish` moves the tag of `moving` to one of the last two.
IMAGES = {
    "base": (_BASE, ""),
    "configured": (_BASE | _CONFIGURED, ""),
    "with-volume": (_BASE | {"Volumes": {"/seeded": {}}}, ""),
    "moving:1": (_BASE, "1"),
    "moving:2": (_BASE, "2"),
}


def push_images(registry: LocalRegistry, directory: Path, busybox: Path) -> None:
    layout, root = Layout(directory), _root(busybox)
    for name, (config, version) in IMAGES.items():
        layers = [root, *([make_tar(member("version", f"{version}\n"))] if version else [])]
        tag = name.replace(":", "-")
        layout.add_image(*layers, tag=tag, run=config, history=[{"created": "2020-01-01T00:00:00Z"}] * len(layers))
        registry.push(f"oci:{directory}:{tag}", f"library/{name}")


def _root(busybox: Path) -> bytes:
    applets = sorted(set(subprocess.check_output((busybox, "--list"), text=True).split()) - {"busybox"})
    return make_tar(
        *(folder(name, **_OLD) for name in ("bin", "etc", "home", "root", "run")),
        folder("tmp", 0o1777, **_OLD),
        member("bin/busybox", busybox.read_bytes(), mode=0o755),
        *(link(f"bin/{name}", "busybox") for name in applets),
        *(member(f"bin/{name}", (PROGRAMS / name).read_bytes(), mode=0o755) for name in ("idle", "look", "soon")),
        member("etc/passwd", _PASSWD),
        member("etc/group", _GROUP),
        folder("home/app", **_APP),
        folder("owned", 0o750, **_APP),
        folder("seeded", 0o2775, **_APP),
        member("seeded/file", "from the image\n", mode=0o640, **_APP),
        member("seeded/same", type=tarfile.LNKTYPE, linkname="seeded/file", mode=0o640, **_APP),
        link("seeded/link", "file"),
    )
