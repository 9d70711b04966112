"""Describes what a project was loaded from, so that it can be loaded again without its caller."""

from __future__ import annotations

import os
import re
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path

from formation.compose.definition import ProjectInputs
from formation.compose.load.discovery import split_list
from formation.compose.load.model import Project

_COMMENT = re.compile(r"^[ \t]*+#.*", re.MULTILINE)
# A name without a value takes the caller's, as in `- TOKEN`, `TOKEN:`, `[TOKEN]` and a secret's `environment: TOKEN`.
_BARE_NAME = re.compile(r"""(?<![\w./=-])([A-Za-z_]\w*+)["']?+:?+[ \t]*+(?:[,\]}#\r\n]|\Z)""")
# A shell sets these for each directory and command.
_VOLATILE = frozenset(("PWD", "OLDPWD", "_"))


def inputs_of(
    project: Project, *, env_files: Sequence[Path], profiles: Sequence[str], environ: Mapping[str, str], is_usual: bool
) -> ProjectInputs:
    """Return a project's inputs. `is_usual`: the caller has selected no other files than the directory's default ones."""
    env_files = env_files or [Path(each).absolute() for each in split_list(environ.get("COMPOSE_ENV_FILES", ""))]
    mentioned = _mentioned_names(project.read_files.values()) | {"DOCKER_DEFAULT_PLATFORM"}
    return ProjectInputs(
        read_files=project.read_files,
        yaml_files=project.yaml_files,
        named_paths=(*project.named_paths, *project.inactive_paths),
        compose_files=() if is_usual else project.files,
        env_files=tuple(Path(os.path.normpath(each)) for each in env_files),
        profiles=tuple(profiles or split_list(environ.get("COMPOSE_PROFILES", ""))),
        shell_variables={name: environ[name] for name in sorted(mentioned - _VOLATILE) if name in environ},
        confinement=project.confinement,
    )


def _mentioned_names(contents: Iterable[bytes]) -> set[str]:
    """Return at least all names that the files look up."""
    names: set[str] = set()
    for content in contents:
        text = _COMMENT.sub("", content.decode(errors="replace"))
        names.update(re.findall(r"\$\{?+(\w++)", text), _BARE_NAME.findall(text))
    return names
