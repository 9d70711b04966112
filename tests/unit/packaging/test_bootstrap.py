"""`bootstrap` in a scratch directory, with fakes for apt, sudo, pip and nox."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[3]
# Stands in for an interpreter. Creating a real environment would take seconds.
PYTHON = f"""
case "$*" in
    "-m venv .venv") mkdir -p .venv/bin && cp "$0" .venv/bin/python && : >.venv/pyvenv.cfg
                     echo "$PWD/.venv" >.venv/bin/activate ;;
    *sys.executable*) echo "$0" ;;
    "-m "* | *import\\ pip | *ensurepip*) ;;
    *) exec {sys.executable} -S "$@" ;;
esac
"""
TOO_NEW = '[ "$1" = -V ] && echo Python 3.16.0'


class Checkout:
    def __init__(self, base: Path) -> None:
        self.path, self.programs = base / "checkout", base / "bin"
        self.path.mkdir()
        self.programs.mkdir()
        for name in ("bootstrap", "requirements.lock", "pyproject.toml", ".python-version"):
            shutil.copy(ROOT / name, self.path)
        script = self.path / "bootstrap"
        script.write_text(script.read_text().replace("/usr/bin/python3", f"{self.programs}/system-python"))
        self.fake("python3", PYTHON)
        for minor in range(11, 16):
            self.fake(f"python3.{minor}", "exit 127")
        self.fake("nox", 'echo "nox $*"')
        self.fake("sudo", '[ "$1" = -n ] || exec "$@"')
        self.fake("apt-get", 'echo "apt-get $*" >&2')
        self.fake("apt-cache", "echo Version: 1")
        self.fake("wireguard-go", "echo v0.0.20230223")
        self.fake("dpkg-query", "exit 1")

    def fake(self, name: str, script: str) -> None:
        (self.programs / name).write_text(f"#!/bin/sh\n{script}\n")
        (self.programs / name).chmod(0o755)

    def run(self, status: int = 0, job: str = "demo", **env: str) -> str:
        env["PATH"] = f"{self.programs}:{os.environ['PATH']}"
        command = (self.path / "bootstrap", job)
        done = subprocess.run(command, env=env, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False)
        assert done.returncode == status, done.stderr
        assert ("nox -s demo" in done.stdout) == (status == 0 and job == "demo")
        return done.stderr


@pytest.fixture
def checkout(tmp_path: Path) -> Checkout:
    return Checkout(tmp_path)


def test_an_unsupported_python_is_passed_over_unless_it_was_chosen(checkout: Checkout) -> None:
    checkout.fake("python3", TOO_NEW)
    checkout.fake("python3.13", PYTHON)
    assert "is Python 3.16.0; Formation needs Python 3.11 to 3.15" in checkout.run(1, PYTHON="python3")
    assert not (checkout.path / ".venv").exists()
    checkout.run()
    assert (checkout.path / ".venv/bin/python").read_text() == (checkout.programs / "python3.13").read_text()


@pytest.mark.parametrize(("lacks", "chosen"), [("none", "system-python"), ("ensurepip", "python3"), ("sysconfig", "python3")])
def test_the_distributions_python_is_preferred_if_it_is_complete(checkout: Checkout, lacks: str, chosen: str) -> None:
    checkout.fake("system-python", f'case "$*" in *{lacks}*) exit 1 ;; esac{PYTHON}')
    checkout.run()
    assert (checkout.path / ".venv/bin/python").read_text() == (checkout.programs / chosen).read_text()


@pytest.mark.parametrize(("job", "chosen"), [("lint", "python3.14"), ("install", "system-python")])
def test_only_checks_prefer_the_tested_version(checkout: Checkout, job: str, chosen: str) -> None:
    checkout.fake("system-python", PYTHON)
    checkout.fake("python3.14", f"# tested{PYTHON}")
    checkout.run(job=job)
    assert (checkout.path / ".venv/bin/python").read_text() == (checkout.programs / chosen).read_text()


def test_a_python_is_downloaded_once_if_the_system_has_only_a_newer_one(checkout: Checkout) -> None:
    programs = checkout.programs
    checkout.fake("system-python", TOO_NEW)
    make_environment = f'mkdir -p "$4/bin"; cp /bin/true "$4/bin/python"; cp {programs}/uv "$4/bin"'
    checkout.fake("python3", f'if [ "$2" = venv ]; then {make_environment}; else {TOO_NEW}; fi')
    checkout.fake("uv", "exit 1")
    assert "cannot download Python" in checkout.run(1)
    checkout.fake("downloaded", PYTHON)
    checkout.fake("uv", f'install -D {programs}/downloaded "$6/cpython-3.14.1-linux/bin/python3"')
    assert "this system has Python 3.16.0, so uv downloads" in checkout.run()
    shutil.rmtree(checkout.path / ".venv")
    assert "download" not in checkout.run()


def test_a_broken_environment_is_replaced(checkout: Checkout) -> None:
    assert "creating .venv" in checkout.run()
    assert ".venv" not in checkout.run()
    python = checkout.path / ".venv/bin/python"
    python.write_text(f"#!/bin/sh\n{TOO_NEW}\n")
    assert "replacing .venv" in checkout.run()
    python.unlink()
    python.symlink_to("/removed/python3")
    assert "replacing .venv" in checkout.run()
    checkout.path = checkout.path.rename(checkout.path.with_name("moved"))
    assert "replacing .venv" in checkout.run()


def test_neither_an_unknown_package_nor_a_failed_update_keeps_the_others_out(checkout: Checkout) -> None:
    checkout.fake("cc", "exit 1")
    checkout.fake("apt-get", 'echo "apt-get $*" >&2; [ "$1" != update ]')
    checkout.fake("apt-cache", '[ "$2" != libc6-dev ] && echo Version: 1')
    output = checkout.run()
    assert "apt does not offer libc6-dev" in output
    (install,) = (line.split() for line in output.splitlines() if line.startswith("apt-get install"))
    assert "libgmp-dev" in install
    assert "libc6-dev" not in install


def test_a_node_is_installed_without_the_tools_of_the_tests(checkout: Checkout) -> None:
    for name in ("npm", "dpkg-deb"):
        checkout.fake(name, f'echo "{name} $*" >&2')
    output = checkout.run(job="install")
    assert output.endswith("ready: .venv/bin/formation --help\n")
    assert not any(word in output for word in ("cannot download", "rivals", "interop"))
    assert "rivals" in checkout.run(job="setup")
