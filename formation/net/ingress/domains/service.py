"""Keeps a node's domains: their credentials, their challenge records, and the wildcard record that leads to this machine.

Rules: (1) credentials are stored only after they have created and deleted a record; (2) the domains of different accounts do
not overlap; (3) an address or alias that this node did not create is replaced only on request; (4) every challenge record is
removed, also after a crash.
"""

from __future__ import annotations

import secrets
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from ipaddress import ip_address
from pathlib import Path

import structlog
import trio
from msgspec.structs import replace

from formation.core.errors import ConflictError, FormationError, NotFoundError, UsageError
from formation.net.ingress.control import Place
from formation.net.ingress.domain_check import records_at
from formation.net.ingress.domains.name_servers import Zone, find_zone, values_at
from formation.net.ingress.domains.provider import Change, change_records
from formation.net.ingress.domains.store import FILE_NAME, ChallengeRecord, Domain, Stored, read_stored, write_stored

log = structlog.get_logger(__name__)

# Each costs a certificate, and a few DNS queries per check.
DOMAIN_COUNT_MAX = 16
# How soon a new address of this machine is noticed.
LOOK_S = 10.0
# The pause after a failed change of a record. deSEC allows 300 changes per domain and day.
RETRY_S = 600.0
# After two hours, a challenge record is left. It is harmless, because its order has ended.
REMOVAL_ATTEMPT_MAX = 12
# How often the resolver is asked for the wildcard's address, while it lacks it and otherwise.
UNRESOLVED_S, RESOLVED_S = 60.0, 3600.0


@dataclass(slots=True)
class _AddressState:
    due_s: float
    problem: str = ""
    has_failed: bool = False
    """Whether the last change of the record failed."""


class Domains:
    """The domains of one node. Raises `UnreadableFileError` for a damaged file.

    Args:
      data_dir: None keeps no domains.
      own_address: returns this machine's current IPv4 address.
    """

    def __init__(self, data_dir: Path | None, resolvers: Sequence[Place], own_address: Callable[[], str]) -> None:
        self.changed = trio.Event()
        """Set, and replaced, when a domain is added or removed."""
        self._path = None if data_dir is None else data_dir / FILE_NAME
        self._stored = Stored() if self._path is None else read_stored(self._path)
        self._resolvers = resolvers
        self._own_address = own_address
        self._writing = trio.Lock()
        self._editing = trio.Lock()
        """Held while a domain or its address record changes."""
        self._in_use: set[ChallengeRecord] = set()
        self._attempts: Counter[ChallengeRecord] = Counter()
        self._addresses: dict[str, _AddressState] = {}

    def all(self) -> tuple[Domain, ...]:
        """Return the domains."""
        return self._stored.domains

    def covering(self, hostname: str) -> Domain | None:
        """Return the closest domain of a hostname or wildcard."""
        return max((each for each in self.all() if each.covers(hostname)), key=lambda each: len(each.name), default=None)

    def problems(self) -> dict[str, str]:
        """Return why a wildcard does not lead to this machine, with the fix."""
        return {f"address of *.{name}": state.problem for name, state in self._addresses.items() if state.problem}

    async def add(self, domain: Domain, *, sets_address: bool | None) -> Domain:
        """Add a domain, or replace its credentials. Raises `FormationError`.

        Args:
          sets_address: whether to keep the wildcard pointed at this machine; None: if it has no address, or did so before.
        """
        async with self._editing:
            before = self._check_new(domain)
            zone = await find_zone(challenge_name := f"_acme-challenge.{domain.name}", self._resolvers)
            await _check_no_alias(zone, challenge_name)
            domain = replace(domain, zone=zone.name, address=before.address if before and sets_address is not False else "")
            found = await values_at(zone, _unused_name(domain.name), "A")
            existing = set[str]().union(*found.values()) if found else None
            probe = Change("create", "TXT", challenge_name, secrets.token_hex(16))
            await change_records(domain, probe, replace(probe, action="delete"))
            if sets_address or domain.address or (sets_address is None and existing == set()):
                domain = await self._pointed_here(domain, existing=existing, replaces_alias=bool(sets_address))
            await self._put(domain.name, domain)
        self._note_change(domain.name)
        return domain

    async def remove(self, name: str, *, account: str) -> str:
        """Forget a domain, and delete the records that this node has created. Return why those are left, or ""."""
        async with self._editing:
            domain = self._named(name)
            if domain is None or domain.account != account:
                raise NotFoundError(f"you have not added the domain {name} on this node", hint="formation net ingress")
            changes = [
                Change("delete", "TXT", each.name, each.value) for each in self._stored.challenges if each.domain == name
            ]
            changes += [Change("delete", "A", domain.wildcard, domain.address)] if domain.address else []
            await self._put(name, None)
            self._note_change(name)
            try:
                if changes:
                    await change_records(domain, *changes)
            except FormationError as exc:
                return exc.message
        return ""

    async def create_challenge(self, record: ChallengeRecord) -> None:
        """See `Records`."""
        if (domain := self._named(record.domain)) is None:
            raise NotFoundError(f"the domain {record.domain} was removed", hint="formation net domain add")
        await _check_no_alias(await find_zone(record.name, self._resolvers), record.name)
        self._in_use.add(record)
        await self._store(lambda stored: replace(stored, challenges=(*stored.challenges, record)))
        await change_records(domain, Change("create", "TXT", record.name, record.value))

    async def remove_challenge(self, record: ChallengeRecord) -> None:
        """See `Records`."""
        try:
            await self._delete_challenge(record)
        except FormationError as exc:
            log.warning("ingress.challenge_not_removed", name=record.name, reason=exc.message)
        finally:
            self._in_use.discard(record)

    async def run(self) -> None:
        """Remove left-over challenge records, and keep the address records current, until cancelled."""
        removal_s = trio.current_time()
        while True:
            if trio.current_time() >= removal_s:
                removal_s = trio.current_time() + RETRY_S
                for record in [each for each in self._stored.challenges if each not in self._in_use]:
                    await self.remove_challenge(record)
            async with self._editing:
                for domain in self.all():
                    if domain.address:
                        await self._keep_address(domain)
            await trio.sleep(LOOK_S)

    def _named(self, name: str) -> Domain | None:
        return next((each for each in self.all() if each.name == name), None)

    def _check_new(self, domain: Domain) -> Domain | None:
        """Return the domain that this one replaces."""
        for other in self.all():
            if other.account != domain.account and (other.covers(domain.name) or domain.covers(other.name)):
                raise ConflictError(
                    f"cannot add {domain.name}: another account has added {other.name} on this node", hint="use another domain"
                )
        before = self._named(domain.name)
        if before is None and len(self.all()) >= DOMAIN_COUNT_MAX:
            raise UsageError(
                f"cannot add {domain.name}: this node has {DOMAIN_COUNT_MAX} domains", hint="formation net domain remove DOMAIN"
            )
        return before

    def _note_change(self, name: str) -> None:
        self._addresses.pop(name, None)
        self.changed.set()
        self.changed = trio.Event()

    async def _delete_challenge(self, record: ChallengeRecord) -> None:
        self._attempts[record] += 1
        domain = self._named(record.domain)
        if domain is not None and self._attempts[record] <= REMOVAL_ATTEMPT_MAX:
            await change_records(domain, Change("delete", "TXT", record.name, record.value))
        await self._store(
            lambda stored: replace(stored, challenges=tuple(each for each in stored.challenges if each != record))
        )
        self._attempts.pop(record, None)

    async def _pointed_here(self, domain: Domain, *, existing: set[str] | None = None, replaces_alias: bool = False) -> Domain:
        """Replace the wildcard's addresses. `existing` has those and the target of its alias, if they are known."""
        if ip_address(address := self._own_address()).is_loopback:
            raise UsageError(
                f"cannot point {domain.wildcard} at this machine: its ingress has only the address {address}",
                hint='connect it to the LAN and set node.public_address = "lan", or use --no-record',
            )
        if existing != {address}:
            # The deletion comes first, because at some providers it removes all addresses of a name.
            deletion = [] if existing == set() else [Change("delete", "A", domain.wildcard)]
            if replaces_alias and (existing is None or any(value.endswith(".") for value in existing)):
                # Porkbun gives each new domain one, and no other record can have its name.
                deletion.append(Change("delete", "CNAME", domain.wildcard))
            await change_records(domain, *deletion, Change("create", "A", domain.wildcard, address))
        return replace(domain, address=address)

    async def _keep_address(self, domain: Domain) -> None:
        now_s, address = trio.current_time(), self._own_address()
        # A new record needs time to spread before the first check.
        state = self._addresses.setdefault(domain.name, _AddressState(now_s + UNRESOLVED_S))
        has_moved = address != domain.address and not ip_address(address).is_loopback
        if now_s < state.due_s and (state.has_failed or not has_moved):
            return
        if not has_moved and not state.has_failed:
            state.problem = await self._why_unresolved(domain)
            state.due_s = now_s + (UNRESOLVED_S if state.problem else RESOLVED_S)
            return
        try:
            await self._put(domain.name, await self._pointed_here(domain))
        except FormationError as exc:
            self._addresses[domain.name] = _AddressState(now_s + RETRY_S, f"{exc.message}; {exc.hint}", has_failed=True)
        else:
            log.info("ingress.domain_moved", domain=domain.name, address=address)
            self._addresses.pop(domain.name)

    async def _why_unresolved(self, domain: Domain) -> str:
        name = _unused_name(domain.name)
        if await records_at(name, "A", self._resolvers):
            return ""
        found = await values_at(await find_zone(name, self._resolvers), name, "A")
        if any(domain.address in values for values in found.values()):
            return f"this network's resolver hides {domain.address}; allow {domain.name} in the router's DNS rebind protection"
        return "the domain's name servers do not have the record; repeat formation net domain add" if found else ""

    async def _put(self, name: str, domain: Domain | None) -> None:
        added = () if domain is None else (domain,)
        await self._store(
            lambda stored: replace(stored, domains=(*(each for each in stored.domains if each.name != name), *added))
        )

    async def _store(self, change: Callable[[Stored], Stored]) -> None:
        assert self._path is not None
        async with self._writing:
            stored = change(self._stored)
            await trio.to_thread.run_sync(write_stored, self._path, stored)
            self._stored = stored


async def _check_no_alias(zone: Zone, name: str) -> None:
    """Some providers accept a record beside an alias, and drop it. A wildcard's alias gives way to the record."""
    found = await values_at(zone, name, "CNAME")
    inherited = await values_at(zone, _unused_name(name.partition(".")[2]), "CNAME") if any(found.values()) else {}
    if targets := [target for server, values in inherited.items() for target in found.get(server, set()) - values]:
        raise ConflictError(
            f"cannot create the TXT record {name}: it is an alias of {min(targets).rstrip('.')}, which is not followed",
            hint="delete that CNAME record at the provider, or use a subdomain that has none",
        )


def _unused_name(domain: str) -> str:
    """Return a name that only the wildcard matches, and for which no resolver has cached an answer."""
    return f"check-{secrets.token_hex(4)}.{domain}"
