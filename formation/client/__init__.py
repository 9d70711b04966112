"""A node's API for programs, and for the command line, which is one of them.

    import formation.client

    with formation.client.connect() as cloud:
        vm = cloud.vms.create("hello", name="web").wait_ready()
        print(vm.address, vm.run("uname", "-a").output)

`formation.client.trio.connect` is the same for programs on trio. docs/api.md has more.
"""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from formation.client.cloud import Cloud

# What is below loads when it is needed: the command line imports this package for a single question.


def connect(host: str | None = None, *, context: str | None = None, account_key: Path | None = None) -> Cloud:
    """A network, through the node that `formation` would ask, as the account that it would ask as.

    Args:
      host: another node: a unix socket's path, or `https://HOST:PORT#NODE_ID`.
      context: another node by its name in `formation context list`.
      account_key: another account's key file.

    Raises:
      UsageError, NotFoundError: configuration, context or address are wrong.
    """
    import os

    from formation.client.cloud import Cloud
    from formation.client.contexts import FILE_NAME, pick_address
    from formation.client.keystore import Keystore
    from formation.client.node import Client
    from formation.core.config import config_path, load_settings

    flags = {"client.host": host, "client.context": context, "client.account_key": account_key and str(account_key)}
    settings = load_settings(flags)
    store = Keystore(Path(settings["client.account_key"].value).expanduser(), settings["client.passphrase_file"].value)
    address = pick_address(settings, config_path(os.environ, is_root=os.geteuid() == 0).with_name(FILE_NAME))
    return Cloud(Client(address, find_signer=store.signer), store.signer)
