"""Writes the override file with which an app runs without what a VM cannot have.

Docker reads that file too. It therefore gets only `x-formation` keys, and the project stays the same in Docker.
"""

from __future__ import annotations

import io
import stat
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from ruamel.yaml import YAML

from formation.compose.definition import Omission
from formation.compose.load.discovery import OVERRIDE_NAMES
from formation.compose.load.model import Project
from formation.compose.mapping.key_check import EXTENSION
from formation.core.errors import UsageError
from formation.core.files.atomic_write import replace_durably

_SELECTED_NAME = "formation.override.yaml"
_HEADING = "# What the services run without in Formation. Docker ignores x-formation.\n"


def override_path(project: Project, *, is_discovered: bool) -> Path:
    """Return the file to write. Unless the project's files were discovered, the user must add it to them."""
    last = project.files[-1]
    if last.name in (*OVERRIDE_NAMES, _SELECTED_NAME):
        return last
    return last.with_suffix(f".override{last.suffix}") if is_discovered else project.directory / _SELECTED_NAME


def write_override(path: Path, project: Project, omissions: Sequence[Omission]) -> None:
    """Add a YAML document to a file, whose text stays as it is. Raises `UsageError`."""
    text = io.StringIO()
    YAML().dump({"services": _services(project, omissions)}, text)
    document, mode = _HEADING + text.getvalue(), 0o666
    try:
        if path.exists():
            earlier, mode = path.read_bytes().decode(), stat.S_IMODE(path.stat().st_mode)
            if document in earlier:
                return
            document = earlier.removesuffix("\n") + "\n---\n" + document
        replace_durably(path.resolve(), document.encode(), mode=mode)
    except UnicodeError:
        raise UsageError(f"cannot add to {path}: it is not UTF-8 text", hint="save the file as UTF-8") from None
    except OSError as exc:
        raise UsageError(f"cannot write {path}: {exc.strerror}", hint="run the command as the directory's owner") from exc


def _services(project: Project, omissions: Sequence[Omission]) -> dict[str, Any]:
    services: dict[str, dict[str, Any]] = {}
    for omission in omissions:
        settings = services.setdefault(omission.service, {})
        if omission.option == "mounts":
            settings.setdefault("mounts", {})[omission.name] = "skip"
        elif omission.option == "gpus":
            settings["gpus"] = "none"
        else:
            # A later list replaces an earlier one.
            earlier = project.section("services")[omission.service].value_at(EXTENSION, "without", default=[])
            names = [_literal(each) for each in (earlier if isinstance(earlier, list) else [earlier])]
            settings.setdefault("without", names).append(_literal(omission.name))
    return {name: {EXTENSION: settings} for name, settings in services.items()}


def _literal(value: object) -> str:
    return str(value).replace("$", "$$")
