"""Python client for a node's HTTP API. The command line uses it too.

    import formation.client

    with formation.client.connect() as cloud:
        vm = cloud.vms.create("hello", name="web").wait_ready()
        print(vm.address, vm.run("uname", "-a").output)

`formation.client.trio.connect` is the async equivalent. See docs/reference/api.md.
"""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from formation.client.cloud import Cloud

# Submodules are imported lazily, because most CLI commands need only a few of them.


def connect(host: str | None = None, *, context: str | None = None, account_key: Path | None = None) -> Cloud:
    """Connect to a cluster. The default node and account are those that the `formation` command uses.

    Args:
      host: the node's unix socket path, `ssh://USER@HOST`, or `https://HOST:PORT#NODE_ID`.
      context: a name from `formation context list`.
      account_key: the account's key file. Without one on this machine, an `ssh://` host lends its own.

    Raises:
      UsageError, NotFoundError: the configuration, context or address is invalid.
    """
    import os
    import sys

    from formation.core.errors import HostError

    if sys.platform == "win32":
        raise HostError("Formation does not run on Windows itself", hint="use WSL: wsl --install")

    from formation.client.cloud import Cloud
    from formation.client.contexts import FILE_NAME, pick_address
    from formation.client.keystore import Keystore, borrow_key
    from formation.client.node import Client
    from formation.core.config import config_path, load_settings

    flags = {"client.host": host, "client.context": context, "client.account_key": account_key and str(account_key)}
    settings = load_settings(flags, is_client=True)
    address = pick_address(settings, config_path(os.environ, is_root=os.geteuid() == 0).with_name(FILE_NAME))
    key = settings["client.account_key"]
    store = Keystore(
        Path(key.value).expanduser(), settings["client.passphrase_file"].value, borrow=lambda: borrow_key(api.ssh, key)
    )
    api: Client = Client(address, find_signer=store.signer)
    return Cloud(api, store.signer)
