"""What the command installs if no source is named."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

from formation.cli.framework.context import Cli
from formation.cli.upgrade.machine import this_machine
from formation.core.errors import ConflictError, UsageError
from formation.core.files.formats import encode_file
from formation.packaging.installation import VERSION_FILE, Identity, Origin
from formation.packaging.location import CURRENT, VARIABLE
from formation.packaging.versions.environment import site_packages
from formation.packaging.versions.origin import code_digest
from formation.packaging.versions.wheel import Wheel


def test_a_laptops_stale_clone_downgrades_no_node() -> None:
    identity = Identity(version="1.0.0", digest="0")
    wheel = Wheel(path=Path("x.whl"), identity=identity, requirements=(), python_versions="", lock="", can_upgrade=True)
    with this_machine(Cli(), is_sure=False) as machine:
        vars(machine)["origin_wheel"] = wheel
        assert machine.wheel_of(None, None, node_version="1.0.0") is wheel
        with pytest.raises(ConflictError, match="older than the installed one"):
            machine.wheel_of(None, None, node_version="1.0.1")


def write(path: Path, data: bytes = b"changed") -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(data)


@pytest.mark.parametrize("kind", ["git", "directory", "pip"])
def test_only_a_change_of_the_code_changes_the_origins_digest(tmp_path: Path, kind: str) -> None:
    origin = Origin(prefix=str(tmp_path), clone="" if kind == "pip" else str(tmp_path))
    root = site_packages(tmp_path) if kind == "pip" else tmp_path
    write(root / "formation/a.py", b"first")
    write(root / ".gitignore", b"__pycache__")
    if kind == "git":
        subprocess.run(("git", "init", "--quiet", root), check=True)
    digests = {code_digest(origin)}
    for name in ("README.md", "examples/compose.yaml", "formation/__pycache__/a.pyc"):
        write(root / name)
        assert code_digest(origin) in digests
    for name in ("formation/a.py", "formation/new/b.c", "requirements.lock"):
        write(root / name)
        assert code_digest(origin) not in digests
        digests.add(code_digest(origin))


def test_node_install_builds_only_an_origin_that_has_changed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """This origin cannot be built, so each attempt shows."""
    monkeypatch.setenv(VARIABLE, str(tmp_path))
    write(tmp_path / CURRENT / "bin/python")
    write(tmp_path / CURRENT / VERSION_FILE, encode_file(Identity(version="1.0.0", digest="0")))
    write(code := tmp_path / "clone/formation/a.py", b"first")
    place = {"prefix": "", "clone": str(tmp_path / "clone")}
    with this_machine(Cli(), is_sure=True) as machine:
        vars(machine)["origin"] = Origin(**place, seen_digest=code_digest(Origin(**place)))
        assert machine.new_origin_wheel() is None
        write(code)
        with pytest.raises(UsageError, match="is not a clone"):
            machine.new_origin_wheel()
