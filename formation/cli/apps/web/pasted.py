"""Keeps a pasted Compose file as an ordinary project, in which `formation up` works too."""

from __future__ import annotations

import shlex
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path

from formation.client.apps.data.renaming import origin_of
from formation.compose.app import load_app
from formation.compose.definition import AppDefinition, Finding
from formation.compose.load.model import SHOWN_ERROR_COUNT_MAX, ComposeError
from formation.compose.names import app_label
from formation.core.app import AppRecord
from formation.core.errors import UsageError
from formation.core.files.atomic_write import replace_durably
from formation.core.files.os_errors import host_errors
from formation.core.files.user_file import read_user_text

PROJECTS_NAME = "formation-apps"
COMPOSE_NAME, VARIABLES_NAME = "compose.yaml", ".env"
PREVIOUS_SUFFIX = ".previous"
FILE_SIZE_MAX_BYTES = 512 * 1024


def may_paste(record: AppRecord) -> bool:
    """Whether an app has no files elsewhere: it was pasted, or a restore has brought it to a new cluster."""
    directory = _directory(record.name)
    return record.releases[-1].origin.partition("/")[0] in ("", origin_of(directory)) or (directory / COMPOSE_NAME).exists()


def stored_compose(app: str) -> str:
    """Return the Compose file of a pasted app, or ""."""
    with suppress(UsageError):
        return _read(_directory(app) / COMPOSE_NAME) or ""
    return ""


class PastedProject:
    """The texts of the form. Its variables follow the stored ones, which the form does not show, and so override them."""

    def __init__(self, app: str, compose: str, variables: str) -> None:
        if app_label(app) != app:
            raise UsageError(f"{app!r} cannot be the name of an app", hint=f"name it {app_label(app)}")
        self._app, self._directory = app, _directory(app)
        self.command = f"formation up -f {shlex.quote(str(self._directory / COMPOSE_NAME))}"
        self._before = {name: _read(self._directory / name) for name in (COMPOSE_NAME, VARIABLES_NAME)}
        stored = _with_newline(self._before[VARIABLES_NAME] or "")
        self._stored_line_count = stored.count("\n")
        self._texts = {COMPOSE_NAME: compose, VARIABLES_NAME: stored + _with_newline(variables)}

    @contextmanager
    def on_trial(self) -> Iterator[AppDefinition]:
        """Put the files in place only while a plan is made. Unlike in `up`, they may use nothing else of this machine."""
        try:
            self._write(self._texts)
            yield self._load()
        finally:
            self._write(self._before)
            with suppress(OSError):
                self._directory.rmdir()

    def save(self) -> None:
        """Store the files, and keep those that they replace."""
        replaced = {name: text for name, text in self._before.items() if text not in (None, self._texts[name])}
        self._write({name + PREVIOUS_SUFFIX: text for name, text in replaced.items()} | self._texts)

    def describe(self, finding: Finding) -> str:
        """Word a warning or an error by the fields of the form."""
        field, line = "Compose file", finding.location.line
        if finding.location.path.name == VARIABLES_NAME:
            is_new = line > self._stored_line_count
            field, line = ("Variables", line - self._stored_line_count) if is_new else (str(finding.location.path), line)
        return f"{field}{f', line {line}' if line else ''}: {finding.message}" + (f" ({finding.hint})" if finding.hint else "")

    def _load(self) -> AppDefinition:
        try:
            definition = load_app(directory=self._directory, environ={"PWD": str(self._directory)}, is_confined=True)
        except ComposeError as exc:
            raise UsageError("\n".join(map(self.describe, exc.findings[:SHOWN_ERROR_COUNT_MAX])), hint="") from None
        if definition.name != self._app:
            hint = "enter that name, or remove `name` and COMPOSE_PROJECT_NAME"
            raise UsageError(f"the file or its variables give the app another name than {self._app}", hint=hint)
        return definition

    def _write(self, texts: Mapping[str, str | None]) -> None:
        with host_errors(f"cannot write in {self._directory}", hint="check the directory's owner, and the free space"):
            self._directory.parent.mkdir(mode=0o700, exist_ok=True)
            self._directory.mkdir(mode=0o700, exist_ok=True)
            for name, text in texts.items():
                if text is None:
                    (self._directory / name).unlink(missing_ok=True)
                else:
                    replace_durably(self._directory / name, text.encode(errors="surrogateescape"), mode=0o600)


def _directory(app: str) -> Path:
    return Path.home() / PROJECTS_NAME / app


def _read(path: Path) -> str | None:
    if not path.exists():
        return None
    return read_user_text(path, size_max_bytes=FILE_SIZE_MAX_BYTES, hint="use formation up", errors="surrogateescape")


def _with_newline(text: str) -> str:
    return text if not text or text.endswith("\n") else f"{text}\n"
