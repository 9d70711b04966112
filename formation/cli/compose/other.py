"""The verbs of Docker Compose that Formation does not have. Each names what to use instead."""

from __future__ import annotations

import typer

from formation.cli.compose.group import group
from formation.core.errors import FormationError

_ALTERNATIVES = {
    "bridge": "use docker compose bridge, which converts the file",
    "commit": "formation vm snapshot create VM keeps a VM's disks",
    "events": "formation events --follow",
    "export": "formation vm cp copies a VM's files",
    "publish": "keep the Compose file in Git",
    "push": "every node can run an image once it is built; formation image export saves one",
    "stats": "formation app show, or formation top",
    "watch": "run formation compose up -d after a change",
}


def _refuse(context: typer.Context) -> None:
    name = str(context.info_name)
    raise FormationError(f"Docker Compose's {name} command is not supported", hint=_ALTERNATIVES[name])


for _name in _ALTERNATIVES:
    _settings = {"ignore_unknown_options": True, "allow_extra_args": True}
    group.command(_name, hidden=True, help=f"Not supported: {_ALTERNATIVES[_name]}.", context_settings=_settings)(_refuse)
