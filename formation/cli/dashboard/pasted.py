"""Puts the texts of the form into an ordinary project, in which `formation up` works too.

A plan needs the new files in their real place, because a service may mount them. Until they are taken out again, a trial record
in `~/formation-apps` has the texts that they replace, so that a crash loses nothing.
"""

from __future__ import annotations

import json
import os
import stat
import sys
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from functools import partial
from hashlib import sha256
from pathlib import Path

from formation.cli.dashboard.paste_mistakes import paste_mistakes
from formation.cli.dashboard.project_place import FAILED_SUFFIX, PREVIOUS_SUFFIX, ProjectPlace, own_directory
from formation.cli.dashboard.variables import edit_variables, variable_names
from formation.compose.definition import AppDefinition, Confinement, Finding, Location
from formation.compose.load.env_file import UNREADABLE_HINT
from formation.compose.load.model import ComposeError
from formation.compose.names import app_label
from formation.core.errors import ConflictError, FormationError, UsageError
from formation.core.files.atomic_write import replace_durably
from formation.core.files.os_errors import host_errors
from formation.core.files.text_file import decode_text
from formation.core.files.user_file import MissingFileError, read_user_bytes

FILE_SIZE_MAX_BYTES = 512 * 1024
# A trial record has both files as JSON, in which one byte can take six.
TRIAL_SIZE_MAX_BYTES = 16 * FILE_SIZE_MAX_BYTES

COMPOSE_FIELD, VARIABLES_FIELD = "Compose file", "Variables"
"""The page finds the line of an error by these names."""

Texts = Mapping[Path, str | None]
"""Each has the file's exact bytes, whatever its encoding. None stands for a missing file."""


def stored_compose(place: ProjectPlace) -> str:
    """Return the text with which the form starts, or "". It has the owner's changes since the release, too."""
    with suppress(UsageError):
        text = _confirmed_texts(place)[place.compose_file]
        if place.kept_compose is not None and (text is None or not place.is_original):
            return _readable(place.kept_compose)
        return _readable(_encoded(text or ""))
    return ""


def stored_variables(place: ProjectPlace) -> list[str]:
    """Return the names of the variables with which the form starts."""
    with suppress(UsageError):
        text = _confirmed_texts(place)[place.variables_file]
        if place.kept_variables is not None and (text is None or not place.is_original):
            return variable_names(_readable(place.kept_variables))
        return variable_names(_readable(_encoded(text or "")))
    return []


def version_of(text: str) -> str:
    """Identify the text with which a form has started."""
    return _digest(_encoded(text))


class PastedProject:
    """The texts of the form. `variables` and `kept` are as for `edit_variables`."""

    def __init__(self, place: ProjectPlace, compose: str, variables: str, kept: Mapping[str, str | None] | None = None) -> None:
        if app_label(app := place.app) != app:
            raise UsageError(f"{app!r} cannot be the name of an app", hint=f"name it {app_label(app)}")
        self._place = place
        self._end_trial()
        place.write_kept_files()
        self._earlier = _confirmed_texts(place)
        stored = self._earlier[place.variables_file]
        edited = edit_variables(_readable(_encoded(stored or "")), variables, kept)
        self.deleted_variables, self._typed_lines = edited.deleted, edited.typed_lines
        is_changed = variables or edited.deleted or any(value is not None for value in (kept or {}).values())
        self._texts = {place.compose_file: compose, place.variables_file: edited.text if is_changed else stored}
        fields = {COMPOSE_FIELD: compose, VARIABLES_FIELD: variables}
        self._mistakes = {(field, line): message for field, text in fields.items() for line, message in paste_mistakes(text)}

    @contextmanager
    def on_trial(self) -> Iterator[AppDefinition]:
        """Put the files in place only while a plan is made. Unlike in `up`, they may use nothing more of this machine."""
        self._end_trial()
        confinement, earlier = self._place.confinement(), _confirmed_texts(self._place)
        record = {str(path): (earlier[path], _digest(_encoded(text))) for path, text in self._texts.items() if text is not None}
        try:
            _write(_trial_record(self._place), json.dumps(record))
            _write_all(self._texts)
            yield self._load(confinement)
        except ComposeError as exc:
            raise UsageError("\n".join(self.describe(exc.findings)), hint="") from None
        finally:
            self._end_trial()

    def save(self) -> None:
        """Store the files, and keep those that they replace."""
        replaced = {path: text for path, text in _confirmed_texts(self._place).items() if text not in (None, self._texts[path])}
        self._keep_aside(replaced, PREVIOUS_SUFFIX)
        _write_all(self._texts)

    @contextmanager
    def deploying(self) -> Iterator[None]:
        """Save the files. If their release fails, the earlier ones return, and these are kept beside them."""
        place = self._place
        earlier = _confirmed_texts(place)
        if changed := [path for path, text in earlier.items() if text != self._earlier[path]]:
            hint = f"copy your text, and press Edit on the page of {place.app} again"
            raise ConflictError(f"{changed[0]} has changed since the plan was made; nothing was deployed", hint=hint)
        self.save()
        try:
            yield
        except FormationError as exc:
            # After a retryable error the release goes on. Another edit may have come meanwhile.
            if not exc.retryable and earlier[place.compose_file] is not None and _confirmed_texts(place) == self._texts:
                self._keep_aside({path: text for path, text in self._texts.items() if text != earlier[path]}, FAILED_SUFFIX)
                _write_all(earlier)
            raise

    def _keep_aside(self, texts: Texts, suffix: str) -> None:
        for path, text in texts.items():
            _write(self._place.make_room_aside(path, suffix), text)

    def describe(self, findings: Iterable[Finding]) -> list[str]:
        """Word warnings or errors by the fields of the form. A mistake of pasting stands for its effects on that line."""
        found = ((self._field_of(each.location), self._text_of(each)) for each in findings)
        lines = [*self._mistakes.items(), *(each for each in found if each[0] not in self._mistakes)]
        lines.sort(key=lambda each: each[0])
        return [f"{field}{f', line {line}' if line else ''}: {text}" for (field, line), text in lines]

    def _text_of(self, finding: Finding) -> str:
        hint = finding.hint
        if hint == UNREADABLE_HINT:
            # A browser can create no other file.
            name = os.path.relpath(self._place.variables_file, self._place.directory)
            hint = f"enter its lines under {VARIABLES_FIELD}, and name {name} here"
        return finding.message + (f" ({hint})" if hint else "")

    def _field_of(self, location: Location) -> tuple[str, int]:
        if location.path == self._place.variables_file and location.line in self._typed_lines:
            return VARIABLES_FIELD, self._typed_lines[location.line]
        is_compose = location.path in (self._place.compose_file, self._place.directory)
        return COMPOSE_FIELD if is_compose else str(location.path), location.line

    def _load(self, confinement: Confinement) -> AppDefinition:
        definition = self._place.load(confinement)
        if definition.name != self._place.app:
            hint = "enter that name, or remove `name` and COMPOSE_PROJECT_NAME"
            raise UsageError(f"the file or its variables give the app another name than {self._place.app}", hint=hint)
        return definition

    def _end_trial(self) -> None:
        _write_all(_replaced_by_trial(self._place))
        _write(_trial_record(self._place), None)
        with suppress(OSError):
            own_directory(self._place.app).rmdir()


def _confirmed_texts(place: ProjectPlace) -> dict[Path, str | None]:
    """Return the project's files as they are outside a trial."""
    replaced = _replaced_by_trial(place)
    return {path: replaced[path] if path in replaced else _read(path) for path in (place.compose_file, place.variables_file)}


def _replaced_by_trial(place: ProjectPlace) -> Texts:
    """Return the earlier texts of the files that are on trial. One that the owner has edited since is no longer on trial."""
    replaced, record = {}, _trial_record(place)
    hint = f"check the files in {place.directory}, and remove {record}"
    read = partial(read_user_bytes, size_max_bytes=TRIAL_SIZE_MAX_BYTES, hint=hint)
    try:
        for name, (text, trial_digest) in json.loads(read(record)).items():
            # A record of version 0.4.0 has relative names.
            path = own_directory(place.app) / name
            with suppress(MissingFileError):
                if _digest(read(path)) == trial_digest:
                    replaced[path] = text
    except MissingFileError:
        return {}
    except ValueError as exc:
        raise UsageError(f"cannot use {record}: {exc}", hint=hint) from exc
    return replaced


def _trial_record(place: ProjectPlace) -> Path:
    return own_directory(place.app).with_name(f".{place.app}.trial")


def _read(path: Path) -> str | None:
    if not path.exists():
        return None
    return read_user_bytes(path, size_max_bytes=FILE_SIZE_MAX_BYTES, hint="use formation up").decode(errors="surrogateescape")


def _readable(content: bytes) -> str:
    try:
        return decode_text(content, errors="surrogateescape")
    except UnicodeDecodeError as exc:
        raise UsageError("one of the app's files is not UTF-8 text", hint="save it as UTF-8") from exc


def _write_all(texts: Texts) -> None:
    for path, text in texts.items():
        if text != _read(path):
            _write(path, text)


def _write(path: Path, text: str | None) -> None:
    """Replace or remove a file. It keeps its permissions and symbolic links, and a new one belongs to its directory's owner."""
    with host_errors(f"cannot write in {path.parent}", hint="check the directory's owner, and the free space"):
        if text is None:
            path.unlink(missing_ok=True)
            return
        path = path.resolve()
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        exists = path.exists()
        before, attributes = (path if exists else path.parent).stat(), _attributes(path)
        replace_durably(path, _encoded(text), mode=0o600)
        # Only root can give a file away, but any member of a group can give it that.
        for owner in ((-1, before.st_gid), (before.st_uid, -1)):
            with suppress(PermissionError):
                os.chown(path, *owner)
        if sys.platform == "linux":
            for name, value in attributes.items():
                with suppress(PermissionError):
                    os.setxattr(path, name, value)
        if exists:
            path.chmod(stat.S_IMODE(before.st_mode))


def _attributes(path: Path) -> dict[str, bytes]:
    """Return a file's extended attributes, which include its ACL."""
    if sys.platform == "linux":
        with suppress(OSError):
            return {name: os.getxattr(path, name) for name in os.listxattr(path)}
    return {}


def _encoded(text: str) -> bytes:
    return text.encode(errors="surrogateescape")


def _digest(data: bytes) -> str:
    return sha256(data).hexdigest()
