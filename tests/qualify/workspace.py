"""Builds a commit's wheel and Debian package, and prepares a tree in which tests run the wheel's code. It has two clones:

    source   The commit as it is. The wheel and the package are built from it, and the static checks read it.
    tree     The commit with its own `.venv`, and with the wheel's files in the place of `formation/`. Only `formation/testing`,
             which no wheel has, is the commit's.

Tests reach the code by many ways: the working directory, `PYTHONPATH`, a mount in another Debian, or a share of an emulated
machine. All begin at the root of the tests' tree, so the wheel is unpacked there, and not into `site-packages`.
"""

from __future__ import annotations

import fcntl
import hashlib
import os
import shutil
import subprocess
import sys
import tarfile
import zipfile
from collections.abc import Iterator
from pathlib import Path

from formation.core.errors import ConflictError, HostError
from tests.qualify.commits import git
from tests.qualify.processes import end_marked, marked

SUMS_FILE = "SHA256SUMS"
FAKES = "formation/testing/"
# Each of these could select other code, other tests or other expectations. With `CI`, a skip would count as a failure.
_NOT_INHERITED = ("FORMATION_", "PYTEST_", "PYTHON", "GIT_", "VIRTUAL_ENV")
_INHERITED = ("FORMATION_CLOUD_HYPERVISOR", "PYTHON")


class Workspace:
    def __init__(self, path: Path, *, dist: Path) -> None:
        self.path, self.dist = path, dist
        self.source, self.tree = path / "source", path / "tree"
        self.python = self.tree / ".venv/bin/python"

    @property
    def wheel(self) -> Path:
        return next(self.dist.glob("*.whl"))

    @property
    def env(self) -> dict[str, str]:
        env = {name: value for name, value in os.environ.items() if name in _INHERITED or not name.startswith(_NOT_INHERITED)}
        env.pop("CI", None)
        others = (entry for entry in env["PATH"].split(":") if Path(entry) != Path(sys.prefix, "bin"))
        return env | {"PATH": ":".join((str(self.python.parent), *others, "/usr/sbin", "/sbin")), "PYTHONHASHSEED": "0"}

    def lock(self) -> None:
        """Hold the workspace until this process ends, also across `exec`. End what a killed run has left."""
        self.path.mkdir(parents=True, exist_ok=True)
        fd = os.open(self.path, os.O_RDONLY)
        try:
            fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            os.close(fd)
            raise ConflictError(f"another qualification is using {self.path}", hint="./bootstrap qualify --status") from None
        os.set_inheritable(fd, True)
        end_marked(self.path)

    def prepare(self, repository: Path, commit: str) -> None:
        """Make both clones anew, whatever state they were left in. Caches stay, and so does a finished build."""
        for clone in (self.source, self.tree):
            check_out(repository, commit, into=clone)
        self._run(self.tree / "bootstrap", "setup", "--deep")
        if not (self.dist / SUMS_FILE).exists():
            self._build()
        self.unpack()
        self._run(self.python, "-m", "compileall", "-qq", "-j0", self.tree / "formation")
        os.sync()

    def _build(self) -> None:
        print("building the wheel and the Debian package", flush=True)
        shutil.rmtree(self.dist, ignore_errors=True)
        self.dist.mkdir(parents=True)
        self._run(self.python, "-m", "pip", "wheel", "-q", "--disable-pip-version-check", "--no-deps", "-w", self.dist, ".")
        self._run(self.python, "-m", "formation.packaging.deb", self.dist)
        check_package(next(self.dist.glob("*.deb")), wheel=self.wheel)
        self.seal()

    def seal(self) -> None:
        """Declare the build finished."""
        (draft := self.dist.with_name(SUMS_FILE)).write_text(self._sums())
        os.sync()
        draft.rename(self.dist / SUMS_FILE)

    def _sums(self) -> str:
        files = sorted(path for path in self.dist.iterdir() if path.name != SUMS_FILE)
        return "".join(f"{hashlib.sha256(path.read_bytes()).hexdigest()}  {path.name}\n" for path in files)

    def unpack(self) -> None:
        if self._sums() != (self.dist / SUMS_FILE).read_text():
            hint = f"remove {self.dist.parent} to start again"
            raise HostError(f"the files in {self.dist} are not those that were built", hint=hint)
        shutil.rmtree(self.tree / "formation")
        for name, data in self._expected_files().items():
            (self.tree / name).parent.mkdir(parents=True, exist_ok=True)
            (self.tree / name).write_bytes(data)
        # Another Debian sees only the tree.
        shutil.rmtree(self.tree / "dist", ignore_errors=True)
        shutil.copytree(self.dist, self.tree / "dist")
        # Tests that install from a clone expect a clean one.
        (self.tree / ".git/info").mkdir(exist_ok=True)
        (self.tree / ".git/info/exclude").write_text("/formation/share\n")

    def _expected_files(self) -> dict[str, bytes]:
        return dict(_files(self.source, FAKES)) | wheel_files(self.wheel)

    def verify(self) -> None:
        """Raise unless the tree has exactly the wheel's code and the commit's tests, and its Python imports that code."""
        changed = {name for name, _ in self._expected_files().items() ^ dict(_files(self.tree, "formation")).items()}
        changed.update(git(self.tree, "diff", "--name-only", "HEAD", "--", ":!formation").decode().splitlines())
        if changed:
            message = f"{self.tree / min(changed)} is not as the wheel or the commit has it"
            raise HostError(message, hint="run the command again, which restores the tree")
        probe = (self.python, "-c", "import formation; print(formation.__file__)")
        done = subprocess.run(probe, cwd="/", env=self.env, capture_output=True, text=True, check=False)
        if (imported := done.stdout.strip()) != str(self.tree / "formation/__init__.py"):
            message = f"the tests would import {imported or 'nothing'} in the place of the wheel's code"
            raise HostError(message, hint=f"remove {self.tree / '.venv'}")

    def _run(self, *command: str | Path) -> None:
        if subprocess.run(marked(self.path, *command), cwd=self.source, env=self.env, check=False).returncode:
            raise HostError(f"{' '.join(map(str, command))} failed", hint="fix the cause above, and run the command again")


def check_out(repository: Path, commit: str, *, into: Path) -> None:
    """Make a clone that shares nothing with the repository. It has the history, from which tests take the releases."""
    shutil.rmtree(into / ".git", ignore_errors=True)
    into.mkdir(parents=True, exist_ok=True)
    git(into, "init", "--quiet")
    git(into, "fetch", "--quiet", "--tags", repository, commit)
    git(into, "checkout", "--quiet", "--force", "-B", "qualify", commit)
    git(into, "clean", "--quiet", "-d", "--force")


def wheel_files(wheel: Path) -> dict[str, bytes]:
    with zipfile.ZipFile(wheel) as archive:
        return {name: archive.read(name) for name in archive.namelist() if name.startswith("formation/")}


def check_package(package: Path, *, wheel: Path) -> None:
    """Raise unless the package has each file of the wheel."""
    missing = wheel_files(wheel)
    with subprocess.Popen(("dpkg-deb", "--fsys-tarfile", package), stdout=subprocess.PIPE) as dpkg:
        with tarfile.open(fileobj=dpkg.stdout, mode="r|") as archive:
            for member in archive:
                name = member.name.partition("/site-packages/")[2]
                if name in missing and archive.extractfile(member).read() == missing[name]:
                    del missing[name]
        dpkg.stdout.read()
    if missing:
        raise HostError(f"{package.name} lacks {min(missing)} as the wheel has it", hint="fix formation/packaging/deb.py")


def _files(root: Path, directory: str) -> Iterator[tuple[str, bytes]]:
    for path in (root / directory).rglob("*"):
        if path.is_file() and "__pycache__" not in path.parts:
            yield str(path.relative_to(root)), path.read_bytes()
