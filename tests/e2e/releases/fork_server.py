"""Runs the commands of the release on PYTHONPATH in forks, because imports are most of a command's CPU time.

Each line of input is a JSON list: the files for the output and the errors, then the arguments. The response is the exit status.
"""

import importlib
import json
import os
import pkgutil
import signal
import sys

import formation.cli
from formation.cli.main import main

TIMEOUT_S = 300

for module in pkgutil.walk_packages(formation.cli.__path__, "formation.cli."):
    importlib.import_module(module.name)

for line in sys.stdin:
    out, err, *arguments = json.loads(line)
    if not (pid := os.fork()):
        for fd, path in enumerate((os.devnull, out, err)):
            os.dup2(os.open(path, os.O_RDWR | os.O_APPEND), fd)
        signal.alarm(TIMEOUT_S)
        sys.argv = ["formation", *arguments]
        sys.exit(main())
    print(os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]), flush=True)
