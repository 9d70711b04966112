"""Runs commands on this checkout in a clean Debian 13 from mmdebstrap. Needs root.

    ./bootstrap debian13 pytest -q tests/unit/core
    ./bootstrap debian13 ./bootstrap test --deep reference

The root has the host's kernel, devices and network, and its own mounts and processes. The checkout is at its usual path, with
another `.venv`. This command keeps its root in `.venv/debian-trixie`; remove that directory to start again.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from formation.core.errors import HostError
from formation.vmm.hypervisor.detect import find_cloud_hypervisor
from tests.debian_packages import MIRROR, prefix_once, run

SUITE = "trixie"
CHECKOUT = Path(__file__).resolve().parents[1]
_PATH = f"{CHECKOUT}/.venv/bin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
# How the host reaches its package sources, and how tests are to run.
_INHERITED = ("http_proxy", "https_proxy", "no_proxy", "PIP_INDEX_URL", "PIP_DEFAULT_TIMEOUT", "CI", "TERM")
_LOCAL_AUTHORITIES = Path("/usr/local/share/ca-certificates")
# The kernel allows no user namespaces after chroot, so this uses pivot_root. The last shell is PID 1, and reaps orphans.
_ENTER = """
root=$1 checkout=$2 history=$3
shift 3
mount --bind "$root" "$root"
cd "$root"
mount -t proc proc proc
mount --rbind /sys sys
mount --rbind /dev dev
mount -t tmpfs -o mode=755 run run
cp --remove-destination /etc/resolv.conf /etc/hosts etc/
mkdir -p "./$checkout" "./$history" opt/venv
mount --bind "$checkout" "./$checkout"
mount --bind opt/venv "./$checkout/.venv"
[ -z "$history" ] || mount --bind -o ro "$history" "./$history"
pivot_root . mnt
cd "$checkout"
umount --lazy /mnt
exec sh -c '"$@"; exit' sh "$@"
"""


def make_root(root: Path) -> None:
    """Create a minimal Debian with apt, like the images in registries."""
    options = ("--include=mount", "--aptopt=Acquire::Retries 5", "--dpkgopt=force-unsafe-io")
    run("mmdebstrap", "--quiet", "--variant=apt", *options, SUITE, root, MIRROR)
    # A package's service would listen on the host's network.
    (root / "usr/sbin/policy-rc.d").write_text("#!/bin/sh\nexit 101\n")
    (root / "usr/sbin/policy-rc.d").chmod(0o755)
    if _LOCAL_AUTHORITIES.is_dir():
        shutil.copytree(_LOCAL_AUTHORITIES, root / _LOCAL_AUTHORITIES.relative_to("/"))


def command_in(root: Path, *command: str) -> tuple[str, ...]:
    """Return a command line that runs `command` in the root. All processes that it starts end with it."""
    own = {"PATH": _PATH, "HOME": "/root", "LC_ALL": "C.UTF-8"}
    inherited = {name: value for name, value in os.environ.items() if name in _INHERITED or name.lower() in _INHERITED}
    variables = (f"{name}={value}" for name, value in (own | inherited).items())
    namespaces = ("unshare", "--mount", "--pid", "--fork", "--kill-child")
    return (*namespaces, "sh", "-ec", _ENTER, "sh", str(root), str(CHECKOUT), _history(), "env", "-i", *variables, *command)


def _history() -> str:
    """Return the repository's directory, which a work tree has elsewhere, or "" for an unpacked archive."""
    if not (CHECKOUT / ".git").is_file():
        return ""
    return subprocess.check_output(("git", "rev-parse", "--git-common-dir"), cwd=CHECKOUT, text=True).strip()


def _install(prefix: Path) -> None:
    prefix.chmod(0o700)
    make_root(root := prefix / "root")
    subprocess.run(command_in(root, "./bootstrap", "install"), check=True)
    # A machine that has a clone has these too.
    subprocess.run(command_in(root, "apt-get", "install", "-qq", "--no-install-recommends", "git", "curl"), check=True)
    (prefix / "complete").touch()


def _copy_programs(root: Path) -> None:
    """Debian has neither Cloud Hypervisor nor micromamba, and its Node.js is too old for js-libp2p."""
    programs = {name: shutil.which(name) for name in ("micromamba", "node")}
    with suppress(HostError):
        programs["cloud-hypervisor"] = str(find_cloud_hypervisor()[0])
    for name, program in programs.items():
        if program:
            # Another command may be running the former copy.
            Path(shutil.copy(program, root / f"usr/local/bin/{name}.{os.getpid()}")).replace(root / "usr/local/bin" / name)


def main(command: Sequence[str]) -> None:
    """Replace this process with the command, or with a shell."""
    if os.geteuid() != 0:
        sys.exit("only root can enter another Debian")
    root = prefix_once(f"debian-{SUITE}", "complete", _install) / "root"
    _copy_programs(root)
    os.execvp("unshare", command_in(root, *(command or ["bash"])))


if __name__ == "__main__":
    main(sys.argv[1:])
