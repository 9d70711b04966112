"""Declares a node to be the account's own, so that it gets the account's notification URLs."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

from formation.cli.framework.context import Cli
from formation.core.errors import DeniedError, UsageError

if TYPE_CHECKING:
    from formation.cli.actions.setup import Setup
    from formation.client.keystore import Signer


def claim_node(cli: Cli) -> str:
    """Claim the connected node, and return the account's id. Raises DeniedError for someone else's remote node."""
    from formation.client import intents

    intents.claim_node(cli.client, signer := cli.signer())
    return signer.account_id


def stage_claim(cli: Cli, setup: Setup, data_dir: Path, node_id: str, signer: Signer | None = None) -> None:
    """Claim a node that is being set up. If the key is locked, the first `claim_node` does that instead."""
    from formation.core.crypto.ownership import OWNERSHIP_FILE_NAME, sign_ownership
    from formation.core.files.formats import encode_file

    try:
        signer = signer or replace(cli, may_ask=False).signer()
    except (DeniedError, UsageError):
        return
    ownership = sign_ownership(signer.key, account=signer.account_id, node_id=node_id)
    setup.stage("ownership", data_dir / OWNERSHIP_FILE_NAME, encode_file(ownership).decode())
