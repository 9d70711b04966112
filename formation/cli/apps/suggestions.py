"""The options that choose a project. A suggested command gets them too, or it could act on another file or app."""

from __future__ import annotations

import os
import re
import shlex
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import TypeVar

from formation.core.errors import FormationError

T = TypeVar("T")

_SUGGESTED = re.compile(r"\bformation (?:up\b|compose (?=[a-z]))")


@dataclass(frozen=True, slots=True, kw_only=True)
class ProjectOptions:
    """The options as the user gave them."""

    name: str = ""
    profiles: Sequence[str] | None = None
    files: Sequence[Path] | None = None
    env_files: Sequence[Path] | None = None
    directory: Path | None = None
    is_compose: bool = False
    """The user ran `formation compose`, whose `up` differs from `formation up`."""

    def read(self, load: Callable[..., T], **more: Sequence[str] | bool) -> T:
        """Call a function of `formation.compose` that reads the project's files."""
        return load(
            self.files or (),
            directory=Path.cwd(),
            project_directory=self.directory,
            name=self.name,
            env_files=self.env_files or (),
            environ=os.environ,
            **more,
        )

    def up(self, *arguments: str) -> str:
        """Return the command that deploys the project."""
        words = ("compose", *self.words(), "up", "-d") if self.is_compose else ("up", *self.words())
        return _joined("formation", *words, *arguments)

    def completed(self, hint: str) -> str:
        """Return a hint with these options in each of its commands."""
        compose = _joined("formation", "compose", *self.words())
        return _SUGGESTED.sub(lambda found: self.up() if found[0] == "formation up" else f"{compose} ", hint)

    @contextmanager
    def in_hints(self) -> Iterator[None]:
        """Complete the hint of an error that leaves the block."""
        try:
            yield
        except FormationError as error:
            error.hint = self.completed(error.hint)
            raise

    def words(self) -> Iterator[str]:
        """Yield the options as arguments, which `docker compose` takes too."""
        yield from ("-p", self.name) if self.name else ()
        yield from (f"--profile={each}" for each in self.profiles or ())
        paths = {"-f": self.files, "--env-file": self.env_files, "--project-directory": self.directory and [self.directory]}
        yield from (word for flag, given in paths.items() for path in given or () for word in (flag, os.path.relpath(path)))


def _joined(*words: str) -> str:
    return shlex.join(words).encode(errors="replace").decode()
