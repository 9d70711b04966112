"""Turns a source into a wheel, and a wheel into a copy."""

from __future__ import annotations

import hashlib
import itertools
import os
import platform
import shlex
import shutil
import zipfile
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from tempfile import mkdtemp

from packaging.specifiers import InvalidSpecifier, SpecifierSet

from formation.core.errors import HostError, NotFoundError, UsageError
from formation.core.files.atomic_write import replace_durably
from formation.core.files.formats import encode_file
from formation.core.files.os_errors import host_errors
from formation.packaging.installation import LOCK_FILE, VERSION_FILE, WRITE_HINT, Copy, Installation, Origin
from formation.packaging.location import IMPORT_VARIABLES, UPGRADE_MARK
from formation.packaging.versions import git
from formation.packaging.versions.environment import (
    PYTHON,
    find_distribution,
    has_intact_packages,
    make_environment,
    read_pins,
    site_packages,
)
from formation.packaging.versions.origin import PACKAGE
from formation.packaging.versions.programs import SPACE_HINT, run
from formation.packaging.versions.wheel import LOCK_MEMBER, Wheel

_BACKEND = "hatchling"
# A copy takes 250 MiB, and the node needs space on the same disk in most homes.
FREE_MIN_BYTES = 768 * 1024 * 1024
_BROKEN_HINT = "this version is broken; nothing has changed"


@dataclass(frozen=True, slots=True)
class Builder:
    """Methods raise UsageError for a bad source, and HostError."""

    scratch: Path
    """A temporary directory, which has the wheels that are built."""
    donors: Sequence[Path]
    """Environments from which to copy packages."""

    def wheel_of(self, source: str, tag: str | None) -> Wheel:
        """Return the wheel of a file, of a clone or one of its revisions, or of a revision at a git URL."""
        path = Path(source).expanduser()
        path = path.absolute() if path.exists() else path
        if path.is_file():
            if tag is not None:
                raise UsageError(f"{source} is a file, which has no tags", hint="leave out --tag")
            return Wheel.read(path)
        if path.is_dir() and tag is None:
            return self._build(path)
        tree = self._new_directory() / "tree"
        if path.is_dir() and tag is not None:
            git.export(path, tag, tree)
        elif not git.is_url(source):
            raise NotFoundError(f"{source} does not exist", hint="give a clone, a wheel, or a git URL with --tag")
        elif tag is None:
            raise UsageError("a git URL does not say which version to install", hint="add --tag TAG")
        else:
            git.fetch(source, tag, tree)
        return self._build(tree)

    def wheel_of_origin(self, origin: Origin) -> Wheel:
        """Return the wheel of the code that the clone, or the environment of pip, has now."""
        if origin.clone:
            return self.wheel_of(origin.clone, None)
        found = find_distribution("formation", Path(origin.prefix))
        if found is None:
            raise NotFoundError(
                f"{origin.prefix} no longer has Formation", hint="give a clone, a wheel, or a git URL with --tag"
            )
        path = self._new_directory() / f"formation-{found.version}-py3-none-any.whl"
        with (
            host_errors(f"cannot copy {origin.prefix}", hint=SPACE_HINT),
            zipfile.ZipFile(path, "w", zipfile.ZIP_DEFLATED, strict_timestamps=False) as archive,
        ):
            for file in found.files or ():
                if file.hash and file.parts[0] != "..":
                    archive.write(str(file.locate()), str(file))
        return Wheel.read(path)

    def copy_of(self, wheel: Wheel, installation: Installation) -> Copy:
        """Return the installation's intact copy of a wheel, and make it if there is none. The caller holds the lock."""
        digest = hashlib.sha256(os.fsencode(f"{wheel.identity.digest} {PYTHON}")).hexdigest()
        versions, name = installation.versions.resolve(), f"{wheel.identity.version}-{digest[:12]}"
        for found in filter(None, map(Copy.at, sorted(versions.glob(f"{name}*")))):
            if wheel.is_unpacked_in(site_packages(found.path)) and has_intact_packages(found.path):
                return found
        _check_python(wheel)
        # The node, or this command, may still be running from a damaged copy.
        paths = (versions / (f"{name}-{count}" if count else name) for count in itertools.count())
        path = next(each for each in paths if not each.exists())
        if shutil.disk_usage(path.parent).free < FREE_MIN_BYTES:
            raise HostError(f"{path.parent} has less than {FREE_MIN_BYTES >> 20} MiB free", hint="free some space on its disk")
        try:
            with host_errors(f"cannot install into {path}", hint=WRITE_HINT):
                self._fill(path, wheel)
        except BaseException:
            shutil.rmtree(path, ignore_errors=True)
            raise
        return Copy(path, wheel.identity)

    def _fill(self, path: Path, wheel: Wheel) -> None:
        make_environment(path, wheel.requirements, lock=wheel.lock, donors=self.donors)
        packages, copy = site_packages(path), Copy(path, wheel.identity)
        wheel.unpack(packages)
        compile_all = (path / "bin/python", "-I", "-m", "compileall", "-q", "-j0")
        run(*compile_all, packages / "formation", what=f"cannot compile {wheel.identity.label}", hint=_BROKEN_HINT)
        try:
            run(*compile_all, packages, what="cannot compile", hint="")
        except HostError:
            # Some packages ship files for other versions of Python.
            pass
        script = f'#!/bin/sh\nunset {" ".join(IMPORT_VARIABLES)}\nexec {shlex.join(copy.command)} "$@"\n'
        replace_durably(path / "bin/formation", os.fsencode(script), mode=0o755)
        if wheel.can_upgrade:
            (path / UPGRADE_MARK).touch()
        run("sync", "--file-system", path, what=f"cannot write {path}", hint=WRITE_HINT)
        replace_durably(path / VERSION_FILE, encode_file(wheel.identity))

    def _build(self, tree: Path) -> Wheel:
        if not all((tree / name).is_file() for name in ("pyproject.toml", LOCK_FILE, "formation/__init__.py")):
            raise UsageError(f"{tree} is not a clone of Formation", hint="give the directory that has the file bootstrap")
        directory = self._new_directory()
        with host_errors(f"cannot build {tree} in {self.scratch.parent}", hint=f"check that you can read it, or {SPACE_HINT}"):
            lock = (tree / LOCK_FILE).read_text(errors="replace")
            # Releases before 0.5.0 pin no build backend, and leave the lock file out of their wheels.
            make_environment(
                directory, (_BACKEND,), lock=lock if _BACKEND in read_pins(lock) else _own_lock(), donors=self.donors
            )
            command = (directory / "bin/python", "-I", "-m", _BACKEND, "build", "--target=wheel", "--directory", directory)
            run(*command, cwd=self._without_strays(tree), what=f"cannot build {tree}", hint=_BROKEN_HINT)
            (path,) = directory.glob("*.whl")
            with zipfile.ZipFile(path, "a") as archive:
                if LOCK_MEMBER not in archive.namelist():
                    archive.writestr(LOCK_MEMBER, lock)
        return Wheel.read(path)

    def _without_strays(self, tree: Path) -> Path:
        """The backend would pack an example's `.env` and data, and a wheel goes to other machines and is readable by all."""
        if (names := git.source_files(tree)) is None:
            return tree
        clean = self._new_directory()
        for name in names:
            (clean / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(tree / name, clean / name)
        return clean

    def _new_directory(self) -> Path:
        with host_errors(f"cannot write in {self.scratch}", hint=SPACE_HINT):
            return Path(mkdtemp(dir=self.scratch))


def _own_lock() -> str:
    shipped = PACKAGE.parent / LOCK_MEMBER
    return (shipped if shipped.exists() else PACKAGE.parent / LOCK_FILE).read_text()


def _check_python(wheel: Wheel) -> None:
    try:
        is_supported = SpecifierSet(wheel.python_versions).contains(platform.python_version(), prereleases=True)
    except InvalidSpecifier:
        is_supported = False
    if not is_supported:
        raise HostError(
            f"version {wheel.identity.version} needs Python {wheel.python_versions}, but this is {platform.python_version()}",
            hint="in its clone, run ./bootstrap install, and then .venv/bin/python -m formation upgrade",
        )
