"""Runs a `formation` command in a fork of a process that has already imported it. Imports are most of a command's CPU time.

The fork runs the real entry point, with the caller's directory, umask and network namespace. The tests of the docs and of the
package, and `Commands.start`, run commands in new interpreters.
"""

import multiprocessing
import os
import re
import subprocess
import sys
import tempfile
from contextlib import nullcontext
from pathlib import Path

from formation.cli.framework.index import CONTENTS
from formation.cli.main import main
from formation.net.linux.namespace import within

_OWN_NAMESPACE = Path("/proc/thread-self/ns/net")
_COMMAND_MODULES = [f"formation.cli.{module}" for entry in CONTENTS.values() for module in entry.modules]
_context = multiprocessing.get_context("forkserver")
_context.set_forkserver_preload([__name__, "formation.cli.app", "formation.client.cloud", "rich.table", *_COMMAND_MODULES])


def run_forked(arguments, *, env, timeout_s):
    """Behave as `subprocess.run` with captured text output and no input."""
    namespace = Path("/proc/thread-self").resolve() / "ns/net"
    umask = int(re.search(r"Umask:\s*(\d+)", Path("/proc/thread-self/status").read_text())[1], 8)
    with tempfile.NamedTemporaryFile("r") as out, tempfile.NamedTemporaryFile("r") as err:
        process = _context.Process(target=_run, args=(arguments, env, namespace, umask, (out.name, err.name)))
        process.start()
        try:
            process.join(timeout_s)
            if process.exitcode is None:
                raise subprocess.TimeoutExpired(arguments, timeout_s, out.read(), err.read())
        finally:
            process.kill()
        return subprocess.CompletedProcess(arguments, process.exitcode, out.read(), err.read())


def _run(arguments, env, namespace, umask, outputs):
    for fd, path in enumerate((os.devnull, *outputs)):
        os.dup2(os.open(path, os.O_RDWR | os.O_APPEND), fd)
    os.environ.clear()
    os.environ.update(env)
    os.umask(umask)
    sys.argv = ["formation", *map(os.fspath, arguments)]
    with nullcontext() if namespace.samefile(_OWN_NAMESPACE) else within(namespace):
        main()
