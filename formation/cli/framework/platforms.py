"""Says what to do instead where a command cannot run: on Windows, and for a node's commands on any system but Linux."""

from __future__ import annotations

import sys
from collections.abc import Sequence

from formation.cli.framework.index import ALIASES, HELP_NAMES
from formation.core.errors import HostError

CONNECT_HINT = "run a node on a Linux machine, and connect to it: formation context add NAME ssh://USER@HOST"
NODE_COMMANDS = frozenset({"init", "join", "node", "demo", "node install", "node uninstall", "cluster leave", "dns setup"})
"""These work on this machine's node. `node` stands for the command itself, and not for its subcommands."""
NODE_COMMANDS |= {"state import", "state repair", "net clean", "selftest", "upgrade"}


def check_platform(arguments: Sequence[str], platform: str | None = None) -> None:
    """Raise HostError if this command line cannot run on the system."""
    platform = platform or sys.platform
    if platform == "linux":
        return
    if platform == "win32":
        hint = "use WSL: run wsl --install, and then install Formation in its Linux terminal"
        raise HostError("Formation does not run on Windows itself", hint=hint)
    first, second, *_ = (*arguments, "", "")
    first = ALIASES.get(first, first)
    name = next((each for each in (f"{first} {second}", first) if each in NODE_COMMANDS), "")
    is_subcommand = name == "node" and second[:1].isalpha()
    if name and not is_subcommand and not set(arguments) & set(HELP_NAMES["help_option_names"]):
        raise HostError(f"formation {name} is for a node's own machine, and nodes need Linux", hint=CONNECT_HINT)
