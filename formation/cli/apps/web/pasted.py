"""Keeps a pasted Compose file as an ordinary project, in which `formation up` works too."""

from __future__ import annotations

import shlex
from contextlib import suppress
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
SHOWN_SIZE_MAX_BYTES = 256 * 1024


def project_directory(app: str) -> Path:
    """Return where an app's pasted files are kept."""
    return Path.home() / PROJECTS_NAME / app


def command_for(app: str) -> str:
    """Return the command that deploys an app's pasted files."""
    return f"formation up -f {shlex.quote(str(project_directory(app) / COMPOSE_NAME))}"


def is_pasted(record: AppRecord) -> bool:
    """Whether an app was last deployed from its directory of pasted files."""
    return record.releases[-1].origin.partition("/")[0] == origin_of(project_directory(record.name))


def stored_compose(record: AppRecord) -> str:
    """Return the Compose file of a pasted app, or "". Its variables are never shown again."""
    path = project_directory(record.name) / COMPOSE_NAME
    with suppress(UsageError):
        if is_pasted(record):
            return read_user_text(path, size_max_bytes=SHOWN_SIZE_MAX_BYTES, hint="")
    return ""


def store_and_load(app: str, compose: str, variables: str) -> AppDefinition:
    """Save the texts, and read them as `up` does, except that they may use nothing else of this machine.

    Args:
      variables: the content of `.env`; empty: it stays as it is.
    """
    if app_label(app) != app:
        raise UsageError(f"{app!r} cannot be the name of an app", hint=f"name it {app_label(app)}")
    directory = project_directory(app)
    with host_errors(f"cannot write in {directory}", hint="check the directory's owner, and the free space"):
        directory.parent.mkdir(mode=0o700, exist_ok=True)
        directory.mkdir(mode=0o700, exist_ok=True)
        _replace(directory / COMPOSE_NAME, compose)
        if variables.strip():
            _replace(directory / VARIABLES_NAME, variables)
    try:
        definition = load_app(directory=directory, environ={"PWD": str(directory)}, is_confined=True)
    except ComposeError as exc:
        lines = map(describe_finding, exc.findings[:SHOWN_ERROR_COUNT_MAX])
        raise UsageError("\n".join(lines), hint=f"correct the text, or its copy in {directory}") from None
    if definition.name != app:
        hint = f"enter {definition.name} as the name, or remove the name from the file and its variables"
        raise UsageError(f"the file names the app {definition.name}, and not {app}", hint=hint)
    return definition


def describe_finding(finding: Finding) -> str:
    """Word a warning or an error by the fields of the form."""
    field = "Variables" if finding.location.path.name == VARIABLES_NAME else "Compose file"
    line = f", line {finding.location.line}" if finding.location.line else ""
    return f"{field}{line}: {finding.message}" + (f" ({finding.hint})" if finding.hint else "")


def _replace(path: Path, text: str) -> None:
    data = text.encode(errors="replace")
    with suppress(FileNotFoundError):
        if (previous := path.read_bytes()) != data:
            replace_durably(path.with_name(path.name + PREVIOUS_SUFFIX), previous, mode=0o600)
    replace_durably(path, data, mode=0o600)
