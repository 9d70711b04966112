"""Makes a virtual environment with the packages that a lock file pins.

A package that this machine already has in the pinned version is copied from there, once its files match their recorded hashes.
So a first installation needs no network, and an upgrade downloads and compiles only what has changed. pip installs the rest.
"""

from __future__ import annotations

import base64
import hashlib
import os
import shutil
import sys
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from importlib.metadata import Distribution, PackagePath, distributions
from importlib.util import cache_from_source
from pathlib import Path
from tempfile import NamedTemporaryFile

from packaging.requirements import InvalidRequirement, Requirement
from packaging.utils import canonicalize_name

from formation.core.errors import HostError, UsageError
from formation.packaging.versions.programs import run

PYTHON = Path(os.path.realpath(getattr(sys, "_base_executable", sys.executable)))
"""The interpreter of new environments. A link to it may lie in a directory that other users cannot enter."""
_SITE_PACKAGES = f"lib/python{sys.version_info.major}.{sys.version_info.minor}/site-packages"
_VENV_HINT = "on Debian and Ubuntu: apt install python3-venv"
_PIP_HINT = "check the network and the free space; a package without a wheel also needs: gcc make python3-dev libgmp-dev"


@dataclass(frozen=True, slots=True)
class Pin:
    """An entry of a lock file."""

    requirement: Requirement
    text: str
    """With the hashes, for pip."""


def read_pins(lock: str) -> dict[str, Pin]:
    """Return the entries that apply to this interpreter, by package name. Raises UsageError."""
    entries = (line.strip() for line in lock.replace("\\\n", " ").splitlines())
    pins = (Pin(_parse(entry.partition("--hash")[0]), entry) for entry in entries if entry and not entry.startswith("#"))
    return {canonicalize_name(pin.requirement.name): pin for pin in pins if _applies(pin.requirement, "")}


def site_packages(prefix: Path) -> Path:
    """Return where an environment has its packages for this interpreter."""
    return prefix / _SITE_PACKAGES


def make_environment(prefix: Path, requirements: Iterable[str], *, lock: str, donors: Sequence[Path]) -> None:
    """Create an environment with these requirements and theirs. `donors` are environments to copy from.

    What the lock file omits for this interpreter is left out: see [tool.uv] in pyproject.toml.

    Raises:
      HostError, UsageError, OSError
    """
    pins = read_pins(lock)
    run(PYTHON, "-I", "-m", "venv", "--without-pip", prefix, what="cannot create a virtual environment", hint=_VENV_HINT)
    # Each is a package with one of its extras. What a package requires is known only once it is installed.
    done: set[tuple[str, str]] = set()
    wanted = set(_needed(requirements, ""))
    while wanted := {(name, extra) for name, extra in wanted - done if name in pins}:
        new = {name for name, _ in wanted} - {name for name, _ in done}
        _download([pins[name] for name in sorted(new) if not _copy(pins[name], donors, prefix)], prefix)
        done |= wanted
        wanted = {each for name, extra in wanted for each in _needed(_requirements_of(name, prefix), extra)}


def _parse(text: str) -> Requirement:
    try:
        return Requirement(text.strip())
    except (InvalidRequirement, RecursionError):
        raise UsageError(
            f"this version has an invalid requirement: {text[:80]!r}", hint="get it again from its source"
        ) from None


def _applies(requirement: Requirement, extra: str) -> bool:
    try:
        return requirement.marker is None or requirement.marker.evaluate({"extra": extra})
    except (KeyError, ValueError):
        raise UsageError(
            f"this version has an invalid requirement: {requirement}", hint="get it again from its source"
        ) from None


def _needed(requirements: Iterable[str], extra: str) -> Iterator[tuple[str, str]]:
    for requirement in map(_parse, requirements):
        if _applies(requirement, extra):
            yield from ((canonicalize_name(requirement.name), each) for each in ("", *requirement.extras))


def find_distribution(name: str, prefix: Path) -> Distribution | None:
    """Return a package of an environment."""
    return next(iter(distributions(name=name, path=[str(site_packages(prefix))])), None)


def has_intact_packages(prefix: Path) -> bool:
    """Whether the files of all packages but Formation match their recorded hashes."""
    records = (path for path in site_packages(prefix).glob("*.dist-info") if not path.name.startswith("formation-"))
    return all(_intact_files(Distribution.at(path)) for path in records)


def _requirements_of(name: str, prefix: Path) -> list[str]:
    if (found := find_distribution(name, prefix)) is None:
        raise HostError(f"pip has not installed {name} into {prefix}", hint="check its settings with pip config list")
    return found.requires or []


def _copy(pin: Pin, donors: Sequence[Path], prefix: Path) -> bool:
    for donor in donors:
        found = find_distribution(pin.requirement.name, donor)
        if found is None or not pin.requirement.specifier.contains(found.version, prereleases=True):
            continue
        if files := _intact_files(found):
            for file in files:
                _copy_file(file, site_packages(donor), site_packages(prefix))
            return True
    return False


def _intact_files(found: Distribution) -> list[PackagePath]:
    """Return the package's files without its programs; nothing if one is missing or has been changed."""
    with suppress(OSError, ValueError):
        # From Python 3.12, `files` omits the missing ones.
        listed = [line for line in (found.read_text("RECORD") or "").splitlines() if "sha256=" in line and line[:2] != ".."]
        files = [file for file in found.files or () if file.parts[0] != ".." and (file.hash or file.name == "RECORD")]
        if len(files) > len(listed) and all(map(_is_intact, files)):
            return files
    return []


def _is_intact(file: PackagePath) -> bool:
    if file.hash is None:
        return True
    digest = hashlib.new(file.hash.mode, file.read_binary()).digest()
    return base64.urlsafe_b64encode(digest).decode().rstrip("=") == file.hash.value


def _copy_file(file: PackagePath, source: Path, target: Path) -> None:
    """Bytecode stays valid if its source keeps its time."""
    for name in (str(file), *([cache_from_source(str(file))] if file.suffix == ".py" else [])):
        if name == str(file) or (source / name).exists():
            status = (source / name).stat()
            (target / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copyfile(source / name, target / name)
            (target / name).chmod(0o755 if status.st_mode & 0o100 else 0o644)
            os.utime(target / name, ns=(status.st_atime_ns, status.st_mtime_ns))


def _download(pins: Sequence[Pin], prefix: Path) -> None:
    if not pins:
        return
    python = prefix / "bin/python"
    if find_distribution("pip", prefix) is None:
        run(python, "-I", "-m", "ensurepip", what="cannot install pip", hint=_VENV_HINT)
    with NamedTemporaryFile("w", dir=prefix) as file:
        file.write("\n".join(pin.text for pin in pins))
        file.flush()
        # Debian 12's pip would otherwise need the package `wheel`, which a new virtual environment lacks.
        options = ("--quiet", "--disable-pip-version-check", "--no-deps", "--no-compile", "--use-pep517", "--require-hashes")
        names = ", ".join(pin.requirement.name for pin in pins)
        # The user's settings of pip may choose the index and the proxy, but not the destination.
        destination = ("--no-user", "--target=", f"--prefix={prefix}", "--root=/")
        command = (python, "-I", "-m", "pip", "install", *options, *destination, "-r", file.name)
        run(*command, what=f"cannot install {names}", hint=_PIP_HINT)
