"""Assembles the software of the emulated Raspberry Pi, once, without running any arm64 program.

It has Debian 13's kernel with 16K pages, like a Pi 5, and Debian 12's programs. Packages are only unpacked. The Python packages
are those of requirements.lock, so this fails if one of them, other than fastecdsa, would need a compiler on arm64.
"""

from __future__ import annotations

import hashlib
import os
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from formation.core.linux.architecture import ARM64
from formation.pack.base.apt import DebianSuite
from noxfile import UV
from tests.kvm.outer import ROOT, unpack_kernel, with_dependencies

_DEBIAN_PYTHON = Path("/usr/bin/python3.11")
PYTHON_PACKAGES = "usr/local/lib/python3.11/dist-packages"
# Increment this when `prepare` should give different output.
_CACHE_VERSION = 1
_PACKAGES = (
    *("base-files", "coreutils", "dash", "dpkg", "grep", "libc-bin", "mount", "netbase", "sed", "tar", "util-linux"),
    *("openssh-server", "procps", "python3"),
    # What `bootstrap` installs for a node.
    *("apt", "binutils", "e2fsprogs", "erofs-utils", "gcc", "iproute2", "libc6-dev", "libgmp-dev", "libpython3.11-dev"),
    *("musl-tools", "nftables", ARM64.qemu_package, "slirp4netns"),
)
_UNUSED = ("./usr/share/doc", "./usr/share/locale", "./usr/share/man")
# What the packages' scripts would create.
_FILES = {
    "etc/passwd": "root:*:0:0::/root:/bin/sh\nsshd:*:100:65534::/run/sshd:/bin/false\nnobody:*:65534:65534::/:/bin/false\n",
    "etc/group": "root:x:0:\nkvm:x:100:\nnogroup:x:65534:\n",
    "etc/hosts": "127.0.0.1 localhost pi\n",
    # As on a machine that has no DHCP lease yet.
    "etc/resolv.conf": "",
}
_LINKS = {"usr/bin/cc": "gcc"}
_FASTECDSA = re.compile(r"^fastecdsa==.*\n(?: .*\n)*", re.MULTILINE)


def prepare(cache_dir: Path) -> Path:
    """Return the directory with `vmlinuz`, `outer` and `root`. The first call downloads about 500 MB."""
    lock = (ROOT / "requirements.lock").read_text()
    key = hashlib.sha256(repr((_CACHE_VERSION, _PACKAGES, lock)).encode()).hexdigest()[:16]
    system = cache_dir / f"pi-{key}"
    if system.exists():
        return system
    for outdated in cache_dir.glob("pi-" + "?" * len(key)):
        shutil.rmtree(outdated)
    with tempfile.TemporaryDirectory(dir=cache_dir, prefix="pi-unpacking-") as name:
        work = Path(name)
        _add_kernel(cache_dir, work / "system")
        root = work / "system/root"
        unpack_debian(cache_dir, root, *_PACKAGES)
        for path, text in _FILES.items():
            (root / path).write_text(text)
        for path, target in _LINKS.items():
            (root / path).symlink_to(target)
        _add_python_packages(root, lock, work)
        compile_python(root / "usr/lib/python3.11", root / PYTHON_PACKAGES, root=root)
        (work / "system").rename(system)
    return system


def unpack_debian(cache_dir: Path, root: Path, *names: str, architecture=ARM64) -> None:
    """Unpack packages of Debian 12 and their dependencies into a new directory."""
    suite = DebianSuite(cache_dir, "bookworm", architecture=architecture)
    suite.refresh(print)
    for name in ("bin", "sbin", "lib"):
        (root / "usr" / name).mkdir(parents=True)
        (root / name).symlink_to(f"usr/{name}")
    tar = ("tar", "-x", "--keep-directory-symlink", "-C", root, *(f"--exclude={path}" for path in _UNUSED))
    for package in suite.fetch(with_dependencies(suite, *names), print):
        with subprocess.Popen(("dpkg-deb", "--fsys-tarfile", package), stdout=subprocess.PIPE) as unpacker:
            subprocess.run(tar, stdin=unpacker.stdout, check=True)


def compile_python(*directories: Path, root: Path) -> None:
    """Write the bytecode here if this host has Debian 12's Python, because an emulated machine would need minutes."""
    if directories and _DEBIAN_PYTHON.exists():
        how = ("-qq", "--invalidation-mode=unchecked-hash", "-x", "/(mypy|mypyc|hypothesis|schemathesis|tests?)/")
        subprocess.run((_DEBIAN_PYTHON, "-m", "compileall", *how, "-s", root, "-p", "/", *directories), check=False)


def pip_install(*arguments: str | Path, into: Path, env: dict[str, str] | None = None) -> None:
    # Without a cache, a cross-compiled wheel is never taken for one of this host.
    options = ("--quiet", "--disable-pip-version-check", "--root-user-action=ignore", "--no-cache-dir", "--no-compile")
    python = _DEBIAN_PYTHON if _DEBIAN_PYTHON.exists() else sys.executable
    command = (sys.executable, "-m", "pip", "--python", python, "install", *options, "--no-deps", "--target", into, *arguments)
    subprocess.run(command, env=os.environ | (env or {}), check=True)


def _add_kernel(cache_dir: Path, system: Path) -> None:
    target, own = DebianSuite(cache_dir, "trixie", architecture=ARM64), DebianSuite(cache_dir, "trixie")
    for suite, directory in ((target, system), (own, system.with_name("host"))):
        suite.refresh(print)
        (busybox,) = suite.fetch(with_dependencies(suite, "busybox-static"), print)
        subprocess.run(("dpkg-deb", "-x", busybox, directory), check=True)
    (kernel,) = target.fetch([one for one in with_dependencies(target, "linux-image-arm64-16k") if "image-6" in one[0]], print)
    unpack_kernel(kernel, system, busybox=system.with_name("host") / "usr/bin/busybox")


def _add_python_packages(root: Path, lock: str, work: Path) -> None:
    (work / "wheels.txt").write_text(_FASTECDSA.sub("", lock))
    (work / "source.txt").write_text(_FASTECDSA.search(lock)[0])
    pip_install(UV, into=work / "uv")
    platform = ("--python", sys.executable, "--python-version=3.11", "--python-platform=aarch64-manylinux_2_36")
    what = ("--no-deps", "--require-hashes", "--requirement", work / "wheels.txt", "--target", root / PYTHON_PACKAGES)
    subprocess.run((work / "uv/bin/uv", "pip", "install", "--quiet", "--link-mode=copy", *platform, *what), check=True)
    compiler = f"{ARM64.triplet}-gcc --sysroot={root} -I{root}/usr/include/python3.11 -idirafter {root}/usr/include"
    cross = {"CC": compiler, "CFLAGS": "-O2", "LDSHARED": f"{compiler} -shared", "SETUPTOOLS_EXT_SUFFIX": ".so"}
    pip_install("--no-binary=fastecdsa", "--require-hashes", "-r", work / "source.txt", into=root / PYTHON_PACKAGES, env=cross)
