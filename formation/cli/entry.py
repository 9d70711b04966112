"""The `formation` program of a clone or of pip. Once a node is installed, it hands over to the installed version.

So the command line follows `formation upgrade`, and `git pull` changes neither it nor the node. `python -m formation` always
runs the code that it finds.
"""

from __future__ import annotations

import os
import sys
from typing import NoReturn

from formation.packaging.location import installed_command, isolated


def main() -> NoReturn:
    """Run the command in `sys.argv`."""
    if sys.platform == "linux" and (command := installed_command(sys.argv[1:])):
        os.execve(command[0], command, isolated(os.environ))
    from formation.cli.main import main as run

    run()
