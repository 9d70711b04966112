"""Container images of real programs from Debian and conda-forge, on top of busybox.

    Image(debian=("curl",), files={"/bin/start": "#!/bin/sh\\n..."}, config={"Cmd": ["start"]})

Packages are only unpacked, so they have no users, alternatives or generated configuration. Each set of them is one layer, which
is kept below `.venv`. Layers are not compressed, to save CPU time.
"""

from __future__ import annotations

import hashlib
import shutil
import subprocess
import tempfile
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from tests.debian_packages import prefix_once, run, unpack
from tests.unit.pack.container_images import Layout, folder, link, make_tar, member, plain

SUITE = "bookworm"
PATH = "/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
_UNUSED = ("doc", "man", "info", "locale", "perl")
_PASSWD = "root:x:0:0::/root:/bin/sh\napp:x:1000:1000::/tmp:/bin/sh\nnobody:x:65534:65534::/:/bin/false\n"
_GROUP = "root:x:0:\ndialout:x:20:\napp:x:1000:\nnogroup:x:65534:\n"


@dataclass(frozen=True, kw_only=True)
class Image:
    debian: tuple[str, ...] = ()
    """Packages, which come with their dependencies."""
    conda: tuple[str, ...] = ()
    """Packages whose programs need only the C library. They go into /usr/local/bin."""
    files: Mapping[str, str | bytes | Path] = field(default_factory=dict)
    """Contents, or files of the host, by path. All are executable."""
    links: Mapping[str, str] = field(default_factory=dict)
    config: Mapping[str, Any] = field(default_factory=dict)
    """As in an OCI image: `Cmd`, `Entrypoint`, `ExposedPorts`, `Volumes`, `Labels` and so on."""

    def layers(self) -> list[bytes]:
        layers = [_cached_layer(_fill_base)]
        if self.debian:
            layers.append(_cached_layer(_fill_debian, *sorted(self.debian)))
        layers += [_cached_layer(_fill_conda, package) for package in self.conda]
        files = {"/etc/passwd": _PASSWD, "/etc/group": _GROUP, **self.files}
        contents = {path: each.read_bytes() if isinstance(each, Path) else each for path, each in files.items()}
        own = make_tar(
            *map(folder, ("dev", "proc", "root", "run", "var")),
            folder("tmp", 0o1777),
            *(member(path.lstrip("/"), content, mode=0o755) for path, content in contents.items()),
            *(link(path.lstrip("/"), target) for path, target in {"/var/run": "../run", **self.links}.items()),
        )
        return [*layers, own]

    def write_layout(self, directory: Path) -> None:
        """Write an OCI layout with the tag `latest`."""
        layers = self.layers()
        config = {"Env": [f"PATH={PATH}"], "Cmd": ["sh", "-c", "trap exit TERM; sleep 86400 & wait"], **self.config}
        history = [{"created": "2020-01-01T00:00:00Z"}] * len(layers)
        Layout(directory).add_image(*layers, run=config, compress=plain, history=history)

    def extract(self, root: Path) -> Path:
        """Write the root file system into a new directory, and return that."""
        root.mkdir()
        for layer in self.layers():
            subprocess.run(("tar", "-x", "-C", root), input=layer, check=True, umask=0o022)
        return root


BUSYBOX = Image()
TRAEFIK = Image(conda=("traefik",), config={"Entrypoint": ["traefik"], "Cmd": [], "ExposedPorts": {"80/tcp": {}}})
WHOAMI = Image(
    files={"/www/cgi-bin/index.cgi": '#!/bin/sh\nprintf "Content-Type: text/plain\\r\\n\\r\\n"\nenv\n'},
    config={"Cmd": ["sh", "-c", "trap exit TERM; httpd -f -v -p 0.0.0.0:80 -h /www & wait"], "ExposedPorts": {"80/tcp": {}}},
)
"""Answers `GET /` with its variables, which include REMOTE_ADDR and the headers, such as HTTP_X_FORWARDED_FOR."""


def _cached_layer(fill: Callable[..., None], *packages: str) -> bytes:
    def make(prefix: Path) -> None:
        with tempfile.TemporaryDirectory() as directory:
            Path(directory).chmod(0o755)
            fill(Path(directory), *packages)
            unused = [f"--exclude=./usr/share/{name}" for name in _UNUSED]
            run("tar", "-cf", prefix / "partial", "-C", directory, *unused, "--exclude=gconv", ".")
        (prefix / "partial").rename(prefix / "layer.tar")

    key = hashlib.sha256(repr((SUITE, fill.__name__, packages)).encode()).hexdigest()[:12]
    return (prefix_once(f"layer-{key}", "layer.tar", make) / "layer.tar").read_bytes()


def _fill_base(root: Path) -> None:
    # The shell is dash, because that of busybox would prefer its applets to the real programs.
    unpack(SUITE, "busybox", "dash", "libc6", "netbase", into=root, has_dependencies=False)
    for name in subprocess.check_output((root / "bin/busybox", "--list"), text=True).split():
        if not (root / "bin" / name).exists():
            (root / "bin" / name).symlink_to("busybox")


def _fill_debian(root: Path, *packages: str) -> None:
    unpack(SUITE, *packages, into=root, has_dependencies=True)


def _fill_conda(root: Path, package: str) -> None:
    with tempfile.TemporaryDirectory() as directory:
        run("micromamba", "create", "-qy", "--no-deps", "-p", f"{directory}/env", "-c", "conda-forge", package)
        shutil.copytree(f"{directory}/env/bin", root / "usr/local/bin")
    run("chmod", "-R", "a+rX", root)
