"""Verifies that an account controls a public hostname: a TXT record `_formation.HOSTNAME` must contain the account's id.

Each ingress node checks for itself, because DNS varies by place and time, so nodes could not agree on it. Rules: (1) a hostname
is served only after it is verified; (2) a missing or different record revokes it; (3) a resolver failure changes nothing; (4)
accounts are checked round-robin, so one with thousands of names delays only itself.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import msgspec
import trio

from formation.core.files.atomic_write import replace_durably
from formation.core.model.ingress import proof_name
from formation.net.ingress.control import Place

# The recheck interval. A domain that changed owner keeps its old routing for this long.
PROVEN_S = 600.0
# The recheck interval for unverified names, whose record is probably being created.
UNPROVEN_S = 20.0
# Concurrent queries per round.
ASKED_COUNT_MAX = 32
ANSWER_TIMEOUT_S = 5.0

Claim = tuple[str, str]
"""(hostname, AccountId)."""


@dataclass(slots=True)
class _ClaimState:
    is_proven: bool = False
    due_s: float = float("-inf")


class Proofs:
    """The latest verification result for each claim.

    Args:
      path: the file that keeps verified claims across restarts; None disables it.
    """

    def __init__(self, resolvers: Sequence[Place], path: Path | None = None) -> None:
        self.serial = 0
        """Incremented when a result changes."""
        self._resolvers = resolvers
        self._known: dict[Claim, _ClaimState] = {}
        self._path = path
        if path is not None:
            # If the file is unreadable, every claim is verified again.
            with suppress(OSError, ValueError, msgspec.MsgspecError):
                self._known = {
                    claim: _ClaimState(is_proven=True) for claim in msgspec.json.decode(path.read_bytes(), type=list[Claim])
                }

    def want(self, claims: Iterable[Claim]) -> None:
        """Replace the set of claims to verify."""
        self._known = {claim: self._known.get(claim) or _ClaimState() for claim in claims}

    def missing_record(self, hostname: str, owner: str) -> str:
        """Describe the missing record, or return "" if the claim is verified."""
        known = self._known.get((hostname, owner))
        return "" if known is not None and known.is_proven else f"missing DNS record: {proof_name(hostname)} TXT {owner}"

    async def verify_due(self) -> None:
        """Verify a batch of the claims that are due."""
        now_s, counts, serial = trio.current_time(), Counter[str](), self.serial
        turns = []
        for due_s, claim in sorted((known.due_s, claim) for claim, known in self._known.items() if known.due_s <= now_s):
            counts[claim[1]] += 1
            turns.append((counts[claim[1]], due_s, claim))
        async with trio.open_nursery() as nursery:
            for *_, claim in sorted(turns)[:ASKED_COUNT_MAX]:
                nursery.start_soon(self._verify, claim, self._known[claim])
        if self._path is not None and serial != self.serial:
            proven = msgspec.json.encode([claim for claim, known in self._known.items() if known.is_proven])
            # If the write fails, the claims are verified again after a restart.
            with suppress(OSError):
                await trio.to_thread.run_sync(replace_durably, self._path, proven)

    async def _verify(self, claim: Claim, known: _ClaimState) -> None:
        hostname, owner = claim
        texts = await _texts_at(proof_name(hostname), self._resolvers)
        if texts is not None and known.is_proven != (owner.encode() in texts):
            known.is_proven = not known.is_proven
            self.serial += 1
        known.due_s = trio.current_time() + (PROVEN_S if known.is_proven else UNPROVEN_S)


async def addresses_of(hostname: str, resolvers: Sequence[Place]) -> list[str]:
    """Return a hostname's IPv4 and IPv6 addresses, as far as a resolver answers."""
    return [record.address for kind in ("A", "AAAA") for record in await records_at(hostname, kind, resolvers) or ()]


async def _texts_at(name: str, resolvers: Sequence[Place]) -> list[bytes] | None:
    records = await records_at(name, "TXT", resolvers)
    return None if records is None else [b"".join(record.strings) for record in records]


async def records_at(name: str, kind: str, resolvers: Sequence[Place]) -> list[Any] | None:
    """Return a name's records of one type, or None if no resolver answered."""
    # Only ingress nodes pay for the import.
    from dns import asyncbackend, asyncresolver, exception, nameserver, resolver

    asking = asyncresolver.Resolver(configure=False)
    asking.nameservers = [nameserver.Do53Nameserver(*place) for place in resolvers]
    try:
        answer = await asking.resolve(f"{name}.", kind, lifetime=ANSWER_TIMEOUT_S, backend=asyncbackend.get_backend("trio"))
    except (resolver.NXDOMAIN, resolver.NoAnswer):
        return []
    except (exception.DNSException, OSError):
        return None
    return list(answer)
