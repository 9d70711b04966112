"""`formation vm ssh`: run the user's SSH client over a stream to the guest.

The client runs this CLI again as its ProxyCommand, which starts a single-connection server in the guest. Keys, agent,
forwarding, scp and rsync therefore work as usual, and the guest publishes no port. The cluster's nodes authenticate the guest.
A host key that is generated with each disk would prove less, so it is not checked.
"""

from __future__ import annotations

import os
import re
import shlex
import sys
from collections.abc import Sequence
from typing import NoReturn

from formation.cli.actions.lookup import find_guest
from formation.cli.framework.context import Cli
from formation.cli.guest.exec import run_program
from formation.core.errors import HostError, NotFoundError
from formation.core.linux.packages import install_hint
from formation.core.model.guest_exec import Program

_SERVER = Program(arguments=("/run/formation/ssh/serve-ssh",), has_socket=True)
_NO_PROGRAM = 127


def run_ssh(cli: Cli, vm: str, arguments: Sequence[str], *, user: str) -> NoReturn:
    """Replace this process with the SSH client.

    Args:
      vm: name or id, optionally as `USER@VM`.
      arguments: options or a command for the client.
      user: the login user; if empty, the user in `vm`, or root.

    Raises:
      NotFoundError: no such VM.
      HostError: no SSH client is installed.
    """
    named, _, name = vm.rpartition("@")
    # Through an SSH host, only the proxy looks the VM up, so that the user logs in there once.
    is_deferred = cli.address.startswith("ssh://") and re.fullmatch(r"\w[\w.-]*", name)
    vm_id = name if is_deferred else find_guest(cli, name)["vm_id"]
    proxy = [sys.executable, "-P", "-m", "formation", "vm", "ssh", "--stdio", "--host", cli.address]
    if cli.config is not None:
        proxy += ["--config", str(cli.config.absolute())]
    options = {
        # ssh expands `%` tokens in a ProxyCommand.
        "ProxyCommand": shlex.join([*proxy, vm_id]).replace("%", "%%"),
        "StrictHostKeyChecking": "no",
        "UserKnownHostsFile": "/dev/null",
        "LogLevel": "ERROR",
    }
    settings = [word for key, value in options.items() for word in ("-o", f"{key}={value}")]
    try:
        os.execvp("ssh", ["ssh", *settings, "-l", user or named or "root", vm_id, *arguments])
    except OSError as exc:
        raise HostError(f"cannot run ssh: {exc.strerror}", hint=install_hint("ssh")) from exc


def proxy_ssh(cli: Cli, vm: str) -> int:
    """Connect stdin and stdout to the guest's SSH server, as a ProxyCommand. Raises NotFoundError if there is none."""
    status = run_program(cli, vm, _SERVER, with_input=True)
    if status == _NO_PROGRAM:
        raise NotFoundError(
            "the guest has no SSH server, because no user of its image has a key",
            hint="add USER username:root ssh_authorized_keys:'…' to its Formfile, or use formation vm exec -it VM",
        )
    return status
