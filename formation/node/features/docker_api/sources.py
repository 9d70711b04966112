"""The parts of a node from which the Docker API reads."""

from __future__ import annotations

from dataclasses import dataclass

from formation.net.service import NetService
from formation.node.features.docker_api.sharing import Sharing
from formation.node.queries.local import LocalNode
from formation.vmm.service import VmmService


@dataclass(frozen=True, slots=True, kw_only=True)
class Sources:
    """All of a node's readers have the same ones."""

    local: LocalNode
    net: NetService
    vmm: VmmService
    sharing: Sharing
