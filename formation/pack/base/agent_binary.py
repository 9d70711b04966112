"""Compiles the guest agent from its C sources.

The agent must run in an empty image, so it is linked statically: with musl if available (110 KB, no measurable boot cost),
otherwise with the system's libc (830 KB, 30 ms of an emulated boot). The output depends only on the sources, compiler and libc,
which are all part of the base's cache key. For another architecture than the host's, musl comes from Debian; see `cross`.
"""

from __future__ import annotations

import hashlib
import shutil
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from formation.core.errors import HostError
from formation.core.linux.architecture import NATIVE, Architecture
from formation.core.linux.packages import install_hint
from formation.pack.base.cross import GCC_VERSION, CrossPackages
from formation.pack.base.packages import CACHE_HINT, unpack_packages
from formation.pack.host_tools import run_tool

_GUEST = Path(__file__).parents[1] / "guest"
AGENT_SOURCES = tuple(sorted(str(path.relative_to(_GUEST)) for path in _GUEST.rglob("*.[ch]")))
# The output does not depend on the build directory or the time. `char` is unsigned on arm64 by default.
_FLAGS = ("-std=gnu11", "-Os", "-static", "-s", "-fsigned-char")
# Compiling takes two seconds on an idle host, and minutes on a busy or emulated one.
COMPILE_TIMEOUT_S = 900.0
_MUSL = "musl-gcc"
# In the scratch directory.
_TOOLS, _SPECS = "tools", "./musl.specs"
_CROSS_HINT = "check that programs may run from the cache directory, or build on a node of the image's architecture"


@dataclass(frozen=True, slots=True, kw_only=True)
class Compiler:
    """A C compiler and the libc that it links."""

    command: tuple[str, ...]
    """Paths in it are relative to the scratch directory."""
    identity: bytes
    """Changes with the version of either."""
    packages: tuple[Path, ...] = ()
    """The packages that must be unpacked before a cross compiler can run."""


def find_compiler(
    architecture: Architecture, cache_dir: Path, *, mirror: Sequence[str] = (), report: Callable[[str], None] = lambda _: None
) -> Compiler:
    """Return the host's compiler, or for another architecture a cross compiler, which is downloaded once. Blocks.

    Raises:
      HostError: the host has no compiler for its own architecture, or a download failed.
      OSError: a disk error.
    """
    if architecture is NATIVE:
        return _host_compiler()
    cross = CrossPackages(cache_dir, architecture, mirror, report)
    program, packages, version = f"{architecture.triplet}-gcc", cross.libc(), b""
    if shutil.which(program) and shutil.which(f"{architecture.triplet}-as"):
        version = _version_of(program)
    else:
        program, packages = f"{_TOOLS}/usr/bin/{program}-{GCC_VERSION}", (*packages, *cross.compiler())
    names = " ".join(package.name for package in packages)
    return Compiler(command=(program, "-specs", _SPECS), identity=version + names.encode(), packages=packages)


def agent_key(sources: Mapping[str, bytes], compiler: Compiler | None = None) -> bytes:
    """Return a 32-byte hash of the sources, compiler and libc. The default compiler is the host's. Raises HostError."""
    compiler = compiler or _host_compiler()
    command = " ".join((*compiler.command, *_FLAGS))
    return hashlib.sha256(command.encode() + b"".join(sources.values()) + compiler.identity).digest()


def compile_agent(sources: Mapping[str, bytes], directory: Path, compiler: Compiler | None = None) -> bytes:
    """Compile the agent in a scratch directory and return the binary. Raises HostError on failure."""
    compiler = compiler or _host_compiler()
    for name, data in sources.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_bytes(data)
    env = _unpack_tools(compiler.packages, directory) if compiler.packages else {}
    command = [*compiler.command, *_FLAGS, "-o", "agent", *(name for name in sources if name.endswith(".c"))]
    hint = _CROSS_HINT if compiler.packages else install_hint(_MUSL)
    run_tool(command, cwd=directory, env=env, timeout_s=COMPILE_TIMEOUT_S, hint=hint)
    return (directory / "agent").read_bytes()


def _unpack_tools(packages: Sequence[Path], directory: Path) -> dict[str, str]:
    """Unpack a cross compiler's packages, and return the environment in which it runs in `directory`."""
    unpack_packages(packages, directory / _TOOLS)
    specs = next((directory / _TOOLS).glob("usr/lib/*-linux-musl/musl-gcc.specs"), None)
    if specs is None:
        raise HostError(f"{packages[0].name} contains no musl-gcc.specs", hint=CACHE_HINT)
    # musl's own rule for libgcc fails if the compiler's path contains a space.
    (directory / _SPECS).write_text(specs.read_text().replace("/usr/", f"{_TOOLS}/usr/") + "*libgcc:\n-lgcc\n\n")
    return {"LD_LIBRARY_PATH": f"{_TOOLS}/usr/lib/{NATIVE.triplet}:{_TOOLS}/lib/{NATIVE.triplet}"}


def has_compiler() -> bool:
    """Whether this host can compile the agent."""
    try:
        _find_installed()
    except HostError:
        return False
    return True


def _host_compiler() -> Compiler:
    program, libc = _find_installed()
    return Compiler(command=(program,), identity=_version_of(program) + hashlib.sha256(libc.read_bytes()).digest())


def _version_of(program: str) -> bytes:
    return run_tool([program, "--version"], timeout_s=COMPILE_TIMEOUT_S, hint=install_hint(_MUSL)).encode()


def _find_installed() -> tuple[str, Path]:
    """Return the compiler's name and the path of the libc that it links."""
    # On Debian 13, musl-tools does not depend on an assembler.
    if shutil.which("as") is None:
        raise HostError("cannot build the guest agent: binutils is not installed", hint=install_hint(_MUSL))
    # musl-gcc cannot report the path of its libc, so search the standard location.
    musl = Path(f"/usr/lib/{NATIVE.machine}-linux-musl/libc.a")
    if musl.is_file() and shutil.which(_MUSL) is not None:
        return _MUSL, musl
    if shutil.which("cc") is None:
        raise HostError("cannot build the guest agent: no C compiler is installed", hint=install_hint(_MUSL))
    libc = Path(run_tool(["cc", "-print-file-name=libc.a"], timeout_s=COMPILE_TIMEOUT_S, hint=install_hint(_MUSL)).strip())
    if not libc.is_file():
        raise HostError("cannot build the guest agent: the static C library is not installed", hint=install_hint(_MUSL))
    return "cc", libc
