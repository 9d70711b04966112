"""Compiles the guest agent from its C sources.

The agent must run in an empty image, so it is linked statically: with musl if available (110 KB, no measurable boot cost),
otherwise with the system's libc (830 KB, 30 ms of an emulated boot). The output depends only on the sources, compiler and libc,
which are all part of the base's cache key.
"""

from __future__ import annotations

import hashlib
import shutil
from collections.abc import Mapping
from pathlib import Path

from formation.core.errors import HostError
from formation.core.linux.packages import install_hint
from formation.pack.host_tools import run_tool

AGENT_SOURCES = (
    *("agent.h", "main.c", "home.c", "agent.c", "begin.c", "log.c", "refresh.c", "use.c"),
    *("setup/shares.c", "setup/watches.h", "setup/watches.c", "setup/stand_ins.c"),
    *("supervisor.c", "service.c", "ready.c", "setup/prepare.c", "mesh.c", "button.c"),
    *("setup/volumes.c", "setup/volume_fill.c", "setup/template.c", "setup/cache.c"),
    *("net/connect.c", "net/listeners.c", "net/dns.h", "net/resolver.c", "net/answers.c", "net/redirect.c"),
    *("net/relay.c", "setup/options.c", "setup/files.c", "setup/copied.h", "setup/copied.c", "setup/copied_tree.c"),
    *("net/nfs.h", "net/nfs_modules.c", "net/nfs_client.c", "net/nfs_server.c", "net/interfaces.c"),
    *("setup/tree.h", "setup/tree.c", "setup/tree_change.c", "setup/sha256.c"),
    *("net/backlog.c", "net/bpf.h", "net/handshake.c", "setup/bound.c"),
    *("setup/one_off.c", "setup/one_off_root.c", "setup/container.c"),
)
# The output does not depend on the build directory or the time.
_FLAGS = ("-std=gnu11", "-Os", "-static", "-s")
# Compiling takes two seconds on an idle host.
COMPILE_TIMEOUT_S = 120.0
_MUSL = "musl-gcc"


def agent_key(sources: Mapping[str, bytes]) -> bytes:
    """Return a 32-byte hash of the sources, compiler and libc. Raises HostError if there is no compiler."""
    compiler, libc = _compiler()
    digest = hashlib.sha256(" ".join((compiler, *_FLAGS)).encode() + b"".join(sources.values()))
    digest.update(run_tool([compiler, "--version"], timeout_s=COMPILE_TIMEOUT_S, hint=install_hint(_MUSL)).encode())
    digest.update(hashlib.sha256(libc.read_bytes()).digest())
    return digest.digest()


def compile_agent(sources: Mapping[str, bytes], directory: Path) -> bytes:
    """Compile the agent in a scratch directory and return the binary. Raises HostError on failure."""
    for name, data in sources.items():
        (directory / name).parent.mkdir(exist_ok=True)
        (directory / name).write_bytes(data)
    units = [name for name in sources if name.endswith(".c")]
    run_tool(
        [_compiler()[0], *_FLAGS, "-o", "agent", *units], cwd=directory, timeout_s=COMPILE_TIMEOUT_S, hint=install_hint(_MUSL)
    )
    return (directory / "agent").read_bytes()


def has_compiler() -> bool:
    """Whether this host can compile the agent."""
    try:
        _compiler()
    except HostError:
        return False
    return True


def _compiler() -> tuple[str, Path]:
    """Return the compiler's name and the path of the libc that it links."""
    # On Debian 13, musl-tools does not depend on an assembler.
    if shutil.which("as") is None:
        raise HostError("cannot build the guest agent: binutils is not installed", hint=install_hint(_MUSL))
    # musl-gcc cannot report the path of its libc, so search the standard location.
    musl = next(Path("/usr/lib").glob("*-linux-musl/libc.a"), None)
    if musl is not None and shutil.which(_MUSL) is not None:
        return _MUSL, musl
    if shutil.which("cc") is None:
        raise HostError("cannot build the guest agent: no C compiler is installed", hint=install_hint(_MUSL))
    libc = Path(run_tool(["cc", "-print-file-name=libc.a"], timeout_s=COMPILE_TIMEOUT_S, hint=install_hint(_MUSL)).strip())
    if not libc.is_file():
        raise HostError("cannot build the guest agent: the static C library is not installed", hint=install_hint(_MUSL))
    return "cc", libc
