"""Access to guests on any node: logs, consoles, commands and secrets."""

from __future__ import annotations

from formation.core.crypto.keys import KeyPair
from formation.node.feature import Feature
from formation.node.features.guest.api import GuestApi
from formation.node.features.guest.attach import Attach
from formation.node.features.guest.sealed_secrets import SealedSecretsApi
from formation.node.queries.local import LocalNode
from formation.vmm.secrets import SecretStore


def guests_feature(local: LocalNode, key: KeyPair, attach: Attach, secret_store: SecretStore) -> Feature:
    """Declare the feature."""
    sealed_secrets = SealedSecretsApi(local, secret_store, key)
    sealed_secrets.serve()
    return Feature(
        name="guests",
        routes=[*GuestApi(local, attach).routes(), *sealed_secrets.routes()],
    )
