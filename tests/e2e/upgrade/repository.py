"""A repository that users clone at a release, and from which they later pull the code under test."""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path

import pytest

from tests.conftest import NO_HISTORY
from tests.docs.documents import ROOT
from tests.e2e.upgrade.versions import Edits


class Repository:
    """Its branch `main` starts at a commit of this project, and each method adds a commit."""

    def __init__(self, path: Path, commit: str) -> None:
        if not (ROOT / ".git").exists() or (ROOT / ".git/shallow").exists():
            pytest.skip(NO_HISTORY)
        self.path = path
        subprocess.run(("git", "clone", "--quiet", "--no-checkout", "--no-local", ROOT, path), check=True)
        self._git("checkout", "--quiet", "-B", "main", commit)

    def add_today(self) -> None:
        """Commit the checkout's files, with the changes that are not committed there."""
        self._git("rm", "--quiet", "-r", ".")
        listed = subprocess.check_output(("git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"), cwd=ROOT)
        for name in listed.decode().split("\0")[:-1]:
            if (ROOT / name).exists():
                (self.path / name).parent.mkdir(parents=True, exist_ok=True)
                shutil.copy(ROOT / name, self.path / name, follow_symlinks=False)
        self._commit()

    def add(self, edits: Edits) -> None:
        for name, (old, new) in edits.items():
            text = (self.path / name).read_text()
            assert old in text
            (self.path / name).write_text(text.replace(old, new, 1))
        self._commit()

    def revert(self) -> None:
        self._git("revert", "--no-edit", "HEAD")

    def tag(self, name: str) -> None:
        self._git("tag", name)

    def _commit(self) -> None:
        self._git("add", "--all")
        self._git("commit", "--quiet", "--allow-empty", "--message=A later version")

    def _git(self, *words: str) -> None:
        subprocess.run(("git", "-c", "user.name=Test", "-c", "user.email=test@localhost", *words), cwd=self.path, check=True)
