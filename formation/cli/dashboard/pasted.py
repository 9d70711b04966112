"""Keeps a pasted Compose file as an ordinary project, in which `formation up` works too.

A plan needs the new files in their real place, because a service may mount them. Until they are taken out again, a trial record
beside the project has the texts that they replace, so that a crash loses nothing.
"""

from __future__ import annotations

import json
import shlex
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from functools import partial
from hashlib import sha256
from pathlib import Path

from formation.apps.deploy.data.renaming import origin_of
from formation.compose.app import load_app
from formation.compose.definition import AppDefinition, Finding
from formation.compose.load.model import SHOWN_ERROR_COUNT_MAX, ComposeError
from formation.compose.names import app_label
from formation.core.app import AppRecord
from formation.core.errors import FormationError, UsageError
from formation.core.files.atomic_write import replace_durably
from formation.core.files.os_errors import host_errors
from formation.core.files.user_file import MissingFileError, read_user_bytes, read_user_text

PROJECTS_NAME = "formation-apps"
COMPOSE_NAME, VARIABLES_NAME = "compose.yaml", ".env"
PREVIOUS_SUFFIX, FAILED_SUFFIX = ".previous", ".failed"
FILE_SIZE_MAX_BYTES = 512 * 1024
# A trial record has both files as JSON, in which one byte can take six.
TRIAL_SIZE_MAX_BYTES = 16 * FILE_SIZE_MAX_BYTES
_FILE_NAMES = (COMPOSE_NAME, VARIABLES_NAME)


def may_paste(record: AppRecord) -> bool:
    """Whether an app has no files elsewhere: it was pasted, or a restore has brought it to a new cluster."""
    return record.releases[-1].origin.partition("/")[0] in ("", origin_of(_directory(record.name)))


def stored_compose(app: str) -> str:
    """Return the Compose file of a pasted app, or ""."""
    with suppress(UsageError):
        return _confirmed_texts(app)[COMPOSE_NAME] or ""
    return ""


class PastedProject:
    """The texts of the form. Its variables follow the stored ones, which the form does not show, and so override them."""

    def __init__(self, app: str, compose: str, variables: str) -> None:
        if app_label(app) != app:
            raise UsageError(f"{app!r} cannot be the name of an app", hint=f"name it {app_label(app)}")
        self._app, self._directory = app, _directory(app)
        self.command = f"formation up -f {shlex.quote(str(self._directory / COMPOSE_NAME))}"
        stored = _with_newline(_confirmed_texts(app)[VARIABLES_NAME] or "")
        self._stored_line_count = stored.count("\n")
        self._texts = {COMPOSE_NAME: compose, VARIABLES_NAME: stored + _with_newline(variables)}

    @contextmanager
    def on_trial(self) -> Iterator[AppDefinition]:
        """Put the files in place only while a plan is made. Unlike in `up`, they may use nothing else of this machine."""
        self._end_trial()
        record = {name: (text, _digest(_encoded(self._texts[name]))) for name, text in _confirmed_texts(self._app).items()}
        try:
            _write(_trial_record(self._app), json.dumps(record))
            self._write(self._texts)
            yield self._load()
        finally:
            self._end_trial()

    def save(self) -> None:
        """Store the files, and keep those that they replace."""
        replaced = {name: text for name, text in _confirmed_texts(self._app).items() if text not in (None, self._texts[name])}
        self._write({name + PREVIOUS_SUFFIX: text for name, text in replaced.items()} | self._texts)

    @contextmanager
    def deploying(self) -> Iterator[None]:
        """Save the files. If their release fails, the earlier ones return, and these are kept beside them."""
        earlier = _confirmed_texts(self._app)
        self.save()
        try:
            yield
        except FormationError as exc:
            # After a retryable error the release goes on. Another edit may have come meanwhile.
            if not exc.retryable and earlier[COMPOSE_NAME] is not None and _confirmed_texts(self._app) == self._texts:
                failed = {name + FAILED_SUFFIX: text for name, text in self._texts.items() if text != earlier[name]}
                self._write(failed | earlier)
            raise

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

    def _end_trial(self) -> None:
        self._write(_replaced_by_trial(self._app))
        _write(_trial_record(self._app), None)
        with suppress(OSError):
            self._directory.rmdir()

    def _write(self, texts: Mapping[str, str | None]) -> None:
        for name, text in texts.items():
            _write(self._directory / name, text)


def _confirmed_texts(app: str) -> dict[str, str | None]:
    """Return the project's files as they are outside a trial. None stands for a missing file."""
    replaced = _replaced_by_trial(app)
    return {name: replaced[name] if name in replaced else _read(_directory(app) / name) for name in _FILE_NAMES}


def _replaced_by_trial(app: str) -> dict[str, str | None]:
    """Return the earlier texts of the files that are on trial. One that the owner has edited since is no longer on trial."""
    replaced, path = {}, _trial_record(app)
    hint = f"check the files in {_directory(app)}, and remove {path}"
    read = partial(read_user_bytes, size_max_bytes=TRIAL_SIZE_MAX_BYTES, hint=hint)
    try:
        for name, (text, trial_digest) in json.loads(read(path)).items():
            with suppress(MissingFileError):
                if _digest(read(_directory(app) / name)) == trial_digest:
                    replaced[name] = text
    except MissingFileError:
        return {}
    except ValueError as exc:
        raise UsageError(f"cannot use {path}: {exc}", hint=hint) from exc
    return replaced


def _trial_record(app: str) -> Path:
    return _directory(app).with_name(f".{app}.trial")


def _directory(app: str) -> Path:
    return Path.home() / PROJECTS_NAME / app


def _read(path: Path) -> str | None:
    if not path.exists():
        return None
    return read_user_text(path, size_max_bytes=FILE_SIZE_MAX_BYTES, hint="use formation up", errors="surrogateescape")


def _write(path: Path, text: str | None) -> None:
    with host_errors(f"cannot write in {path.parent}", hint="check the directory's owner, and the free space"):
        if text is None:
            path.unlink(missing_ok=True)
        else:
            path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            replace_durably(path, _encoded(text), mode=0o600)


def _encoded(text: str) -> bytes:
    return text.encode(errors="surrogateescape")


def _digest(data: bytes) -> str:
    return sha256(data).hexdigest()


def _with_newline(text: str) -> str:
    return text if not text or text.endswith("\n") else f"{text}\n"
