"""Whether who published a hostname of the internet controls it: its DNS says so, in a TXT record `_formation.HOSTNAME` with the
account's id.

Each ingress node asks for itself: what DNS says differs by place and time, so no replicated state could agree on it. Rules: (1)
nothing is served before it was proven; (2) a record that is gone or names another ends that; (3) resolvers that do not answer
change nothing; (4) accounts take turns, so that one with thousands of names delays its own.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import msgspec
import trio

from formation.core.files import replace_durably
from formation.core.ingress import proof_name
from formation.net.ingress_orders import Place

# A domain that changed hands is its former owner's for so long.
PROVEN_S = 600.0
# Somebody is just writing the record.
UNPROVEN_S = 20.0
# At once, and in one look.
ASKED_COUNT_MAX = 32
ANSWER_TIMEOUT_S = 5.0

Claim = tuple[str, str]
"""(hostname, AccountId)."""


@dataclass(slots=True)
class _Known:
    is_proven: bool = False
    due_s: float = float("-inf")


class Proofs:
    """What these resolvers said last.

    Args:
      path: where what is proven is kept for the node's next life; None: nowhere.
    """

    def __init__(self, resolvers: Sequence[Place], path: Path | None = None) -> None:
        self.serial = 0
        """Rises when a verdict changes."""
        self._resolvers = resolvers
        self._known: dict[Claim, _Known] = {}
        self._path = path
        if path is not None:
            # Then all is asked anew.
            with suppress(OSError, ValueError, msgspec.MsgspecError):
                self._known = {
                    claim: _Known(is_proven=True) for claim in msgspec.json.decode(path.read_bytes(), type=list[Claim])
                }

    def want(self, claims: Iterable[Claim]) -> None:
        """These are to be proven, and no others."""
        self._known = {claim: self._known.get(claim) or _Known() for claim in claims}

    def lack(self, hostname: str, owner: str) -> str:
        """What its owner has to do; empty: nothing."""
        known = self._known.get((hostname, owner))
        return "" if known is not None and known.is_proven else f"DNS lacks {proof_name(hostname)} TXT {owner}"

    async def look(self) -> None:
        """Ask for some of those whose turn it is."""
        now_s, counts, serial = trio.current_time(), Counter[str](), self.serial
        turns = []
        for due_s, claim in sorted((known.due_s, claim) for claim, known in self._known.items() if known.due_s <= now_s):
            counts[claim[1]] += 1
            turns.append((counts[claim[1]], due_s, claim))
        async with trio.open_nursery() as nursery:
            for *_, claim in sorted(turns)[:ASKED_COUNT_MAX]:
                nursery.start_soon(self._ask, claim, self._known[claim])
        if self._path is not None and serial != self.serial:
            proven = msgspec.json.encode([claim for claim, known in self._known.items() if known.is_proven])
            # Where the disk is full, the next life asks before it serves.
            with suppress(OSError):
                await trio.to_thread.run_sync(replace_durably, self._path, proven)

    async def _ask(self, claim: Claim, known: _Known) -> None:
        hostname, owner = claim
        texts = await _texts_at(proof_name(hostname), self._resolvers)
        if texts is not None and known.is_proven != (owner.encode() in texts):
            known.is_proven = not known.is_proven
            self.serial += 1
        known.due_s = trio.current_time() + (PROVEN_S if known.is_proven else UNPROVEN_S)


async def _texts_at(name: str, resolvers: Sequence[Place]) -> list[bytes] | None:
    """None: nobody says."""
    # Only ingress nodes pay for the import.
    from dns import asyncbackend, asyncresolver, exception, nameserver, resolver

    asking = asyncresolver.Resolver(configure=False)
    asking.nameservers = [nameserver.Do53Nameserver(*place) for place in resolvers]
    try:
        answer = await asking.resolve(f"{name}.", "TXT", lifetime=ANSWER_TIMEOUT_S, backend=asyncbackend.get_backend("trio"))
    except (resolver.NXDOMAIN, resolver.NoAnswer):
        return []
    except (exception.DNSException, OSError):
        return None
    return [b"".join(record.strings) for record in answer]
