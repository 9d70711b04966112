"""Decides which of an account's networks a Docker name means. Pure.

Rules:
1. A network keeps the Docker name under which it was first used, and another name gets another network. So `proxy` and
   `proxy_default` both prefer the name `proxy` in the account, and the second to come gets a digest.
2. A network of an older client has no Docker name yet. It takes the first one for which that client would have used it.
3. An app that an older client has deployed keeps its networks, even if one of them then has two names.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from itertools import chain, count

from formation.compose.names import network_name, spare_network_name
from formation.core.model.workload.docker_names import SYNONYM_COUNT_MAX


@dataclass(frozen=True, slots=True, kw_only=True)
class NetworkTable:
    """An account's networks, by their names in the account."""

    existing: frozenset[str] = frozenset()
    docker_names: Mapping[str, tuple[str, ...]] = field(default_factory=dict)
    """It also has the networks of apps that are down."""
    joined: frozenset[str] = frozenset()
    """Those of the app that is being mapped."""
    is_unrecorded: bool = False
    """The app has joined them without recording its names for them."""

    def find(self, typed: str) -> str | None:
        """Return the existing network that a command's argument names. A Docker name comes before a name in the account."""
        candidates = (*self._recorded(typed), typed, *self._unnamed(network_name(typed)))
        return next((name for name in candidates if name in self.existing), None)

    def choose(self, docker_name: str, *, usual: str = "", is_private: bool = False) -> str:
        """Return the network for a Docker name. It may have to be created.

        Args:
          usual: its name in the account unless that is taken; by default, `network_name`.
          is_private: it is the app's default network, which does not take over one that someone else has created.
        """
        usual, spare = usual or network_name(docker_name), spare_network_name(docker_name)
        recorded = self._recorded(docker_name)
        kept = [name for name in (*recorded, *((spare, usual) if self.is_unrecorded else ())) if name in self.joined]
        unnamed = self._unnamed(spare) if is_private else self._unnamed(spare, usual, docker_name)
        candidates = chain([usual], (spare_network_name(docker_name, attempt) for attempt in count()))
        free = (name for name in candidates if name not in self.existing and name not in self.docker_names)
        known = [*kept, *recorded, *unnamed]
        return known[0] if known else next(free)

    def with_name(self, network: str, docker_name: str) -> NetworkTable:
        """Return the table in which a network also has this name."""
        names = tuple(dict.fromkeys((*self.docker_names.get(network, ()), docker_name)))[:SYNONYM_COUNT_MAX]
        return replace(self, docker_names={**self.docker_names, network: names})

    def shown(self, network: str) -> str:
        """Return the name by which the user knows a network."""
        return self.docker_names.get(network, (network,))[0]

    def _recorded(self, docker_name: str) -> list[str]:
        found = (name for name, names in self.docker_names.items() if docker_name in names)
        return sorted(found, key=lambda name: (self.shown(name) != docker_name, name not in self.existing, name))

    def _unnamed(self, *candidates: str) -> list[str]:
        return [name for name in candidates if name in self.existing and name not in self.docker_names]
