"""Tests run the wheel's code, whatever happens in the checkout."""

import os
import shutil
import subprocess

import pytest

from formation.core.errors import ConflictError, HostError
from tests.qualify.commits import code_digest, git, resolve
from tests.qualify.conftest import WHEEL
from tests.qualify.workspace import check_package

pytestmark = pytest.mark.slow


def python(workspace, code):
    return subprocess.run(("python", "-c", code), cwd=workspace.tree, env=workspace.env, capture_output=True, text=True)


def test_the_tree_has_the_wheel_and_the_fakes(project, monkeypatch):
    monkeypatch.setenv("PYTHONPATH", str(project.repository))
    (project.repository / "formation/testing/__init__.py").write_text("raise SystemExit('uncommitted')")
    workspace = project.prepare()
    shutil.rmtree(project.repository)
    workspace.verify()
    assert python(workspace, "import formation.testing; print(formation.ORIGIN)").stdout == "wheel\n"
    assert "No module named" in python(workspace, "import formation.left_out").stderr


def test_variables_that_change_tests_are_not_inherited(project, monkeypatch):
    names = {"FORMATION_REWRITE_DOCS", "PYTEST_ADDOPTS", "PYTHONPATH", "CI", "FORMATION_CLOUD_HYPERVISOR"}
    for name in names:
        monkeypatch.setenv(name, "1")
    assert names & project.workspace.env.keys() == {"FORMATION_CLOUD_HYPERVISOR"}


@pytest.mark.parametrize("name", ["formation/__init__.py", "formation/left_out.py", "formation/testing/a.py", ".gitignore"])
def test_a_changed_tree_is_found_and_restored(project, name):
    workspace = project.prepare()
    (workspace.tree / name).write_text("ORIGIN = 'commit'\n")
    with pytest.raises(HostError, match=f"{name} is not as the wheel or the commit has it"):
        workspace.verify()
    project.prepare().verify()


def test_an_import_of_the_checkout_is_found(project):
    workspace = project.prepare()
    project.path_file.write_text(f"{project.repository}\n{workspace.tree}\n")
    with pytest.raises(HostError, match=f"would import {project.repository}/formation"):
        workspace.verify()


def test_a_replaced_wheel_is_found(project):
    workspace = project.prepare()
    with workspace.wheel.open("ab") as wheel:
        wheel.write(b"\0")
    with pytest.raises(HostError, match="not those that were built"):
        workspace.unpack()


def test_a_package_with_other_code_is_found(project):
    wheel, root, package = project.prepare().wheel, project.base / "package", project.base / "formation.deb"

    def build(files):
        control = "Package: formation\nVersion: 1\nArchitecture: all\nMaintainer: test\nDescription: test\n"
        for name, text in {"DEBIAN/control": control, **{f"site-packages/{name}": files[name] for name in files}}.items():
            (root / name).parent.mkdir(mode=0o755, parents=True, exist_ok=True)
            (root / name).write_text(text)
        subprocess.run(("dpkg-deb", "--nocheck", "--build", root, package), check=True)
        return package

    check_package(build(WHEEL), wheel=wheel)
    with pytest.raises(HostError, match=r"lacks formation/__init__\.py"):
        check_package(build({"formation/__init__.py": ""}), wheel=wheel)


def test_one_run_at_a_time_has_the_workspace(project):
    before = set(os.listdir("/proc/self/fd"))
    project.workspace.lock()
    with pytest.raises(ConflictError, match="another qualification"):
        project.workspace.lock()
    for fd in set(os.listdir("/proc/self/fd")) - before:
        if os.path.realpath(f"/proc/self/fd/{fd}") == str(project.workspace.path):
            os.close(int(fd))


@pytest.mark.parametrize(
    ("name", "text", "is_code"),
    [
        ("docs/page.md", "It has passed.\n\n```sh\nformation up\n```\n", False),
        ("docs/new.md", "Prose.", False),
        ("bench/figures.jsonl", "{}", False),
        ("docs/page.md", "```sh\nformation down\n```\n", True),
        ("formation/__init__.py", "", True),
        ("tests/test_new.py", "", True),
        ("requirements.lock", "", True),
        ("examples/README.md", "It is in the wheel.", True),
    ],
)
def test_what_counts_as_code(project, name, text, is_code):
    before = code_digest(project.repository, project.commit({"docs/page.md": "```sh\nformation up\n```\n"}))
    assert (code_digest(project.repository, project.commit({name: text})) != before) == is_code
    git(project.repository, "revert", "--no-commit", "HEAD")
    assert (code_digest(project.repository, resolve(project.repository, "HEAD")) != before) == is_code
