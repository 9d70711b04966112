"""A small project with a wheel, in a real workspace."""

import sys
import sysconfig
import venv
import zipfile
from pathlib import Path

import pytest

from tests.qualify.commits import git, resolve
from tests.qualify.processes import end_marked
from tests.qualify.workspace import Workspace, check_out

FILES = {
    ".gitignore": ".venv\ndist/\n__pycache__/\n",
    "formation/__init__.py": "ORIGIN = 'commit'\n",
    "formation/left_out.py": "",
    "formation/testing/__init__.py": "",
}
WHEEL = {"formation/__init__.py": "ORIGIN = 'wheel'\n", "formation/share/data": ""}


class Project:
    def __init__(self, base: Path) -> None:
        self.base, self.repository, self.records = base, base / "checkout", base / "records"
        self.workspace = Workspace(base / "workspace", dist=self.records / "dist")
        self.repository.mkdir()
        git(self.repository, "init", "--quiet")
        self.commit(FILES)

    def commit(self, files: dict[str, str]) -> str:
        for name, text in files.items():
            (self.repository / name).parent.mkdir(parents=True, exist_ok=True)
            (self.repository / name).write_text(text)
        git(self.repository, "add", "--all")
        identity = ("-c", "user.name=test", "-c", "user.email=test@localhost", "-c", "commit.gpgsign=false")
        git(self.repository, *identity, "commit", "--quiet", "--no-verify", "--message=Change")
        return resolve(self.repository, "HEAD")

    def prepare(self) -> Workspace:
        """As `Workspace.prepare`, with a wheel that differs from the commit, and a `.venv` that has this one's packages."""
        workspace = self.workspace
        for clone in (workspace.source, workspace.tree):
            check_out(self.repository, resolve(self.repository, "HEAD"), into=clone)
        venv.create(workspace.tree / ".venv", symlinks=True)
        self.path_file = workspace.tree / f".venv/lib/python3.{sys.version_info.minor}/site-packages/paths.pth"
        self.path_file.write_text(f"{workspace.tree}\n{sysconfig.get_path('purelib')}\n{Path(__file__).parents[2]}\n")
        workspace.dist.mkdir(parents=True, exist_ok=True)
        with zipfile.ZipFile(workspace.dist / "formation.whl", "w") as wheel:
            for name, text in WHEEL.items():
                wheel.writestr(name, text)
        workspace.seal()
        workspace.unpack()
        return workspace


@pytest.fixture
def project(tmp_path: Path):
    yield (made := Project(tmp_path))
    end_marked(made.workspace.path)
