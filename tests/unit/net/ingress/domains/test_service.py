"""A node's domains and their records, in virtual time, with a provider that keeps its records in memory."""

from __future__ import annotations

from dataclasses import dataclass, field
from pathlib import Path

import pytest
import trio
from msgspec.structs import replace

from formation.core.errors import ConflictError, NotFoundError
from formation.net.ingress.domains import challenge, service
from formation.net.ingress.domains.challenge import PROPAGATION_S, SETTLE_S, DnsChallenge
from formation.net.ingress.domains.name_servers import Zone
from formation.net.ingress.domains.provider import Change, ProviderError
from formation.net.ingress.domains.service import LOOK_S, REMOVAL_ATTEMPT_MAX, RETRY_S, UNRESOLVED_S, Domains
from formation.net.ingress.domains.store import FILE_NAME, Domain

pytestmark = pytest.mark.usefixtures("autojump_clock")

HOME = Domain(name="home.example.org", account="ada", zone="", provider="ddns", credentials={"auth_token": "right"})
CHALLENGE, HERE = "_acme-challenge.home.example.org", "192.168.1.11"


@dataclass
class Provider:
    folder: Path
    records: set[tuple[str, str, str]] = field(default_factory=set)
    address: str = HERE
    is_down: bool = False
    is_lagging: bool = False
    is_hidden: bool = False
    """Whether the LAN's resolver drops private addresses."""
    call_count: int = 0

    def node(self) -> Domains:
        return Domains(self.folder, (), lambda: self.address)

    async def change_records(self, domain: Domain, *changes: Change) -> None:
        self.call_count += 1
        if self.is_down or domain.credentials != HOME.credentials:
            raise ProviderError("rejected", hint="try again")
        for change in changes:
            if change.action == "create":
                if any(each[:2] == ("CNAME", change.name) for each in self.records):
                    raise ProviderError("an alias has the name", hint="delete it")
                self.records.add((change.kind, change.name, change.value))
            else:
                named = {each for each in self.records if each[:2] == (change.kind, change.name)}
                self.records -= {each for each in named if change.value in ("", each[2])}

    async def find_zone(self, *_: object) -> Zone:
        return Zone("example.org", ("192.0.2.53",))

    async def values_at(self, zone: Zone, name: str, kind: str) -> dict[str, set[str]]:
        named = [each for each in self.records if each[1] == name] or [each for each in self.records if each[1][0] == "*"]
        return {zone.servers[0]: {each[2] for each in named if each[0] in (kind, "CNAME") and not self.is_lagging}}

    async def records_at(self, *_: object) -> list[str]:
        return [] if self.is_hidden else [each[2] for each in self.records if each[0] == "A"]


@pytest.fixture
def provider(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Provider:
    found = Provider(tmp_path)
    for name in ("change_records", "find_zone", "values_at", "records_at"):
        monkeypatch.setattr(service, name, getattr(found, name))
    for name in ("find_zone", "values_at"):
        monkeypatch.setattr(challenge, name, getattr(found, name))
    return found


async def run_for(domains: Domains, duration_s: float) -> None:
    with trio.move_on_after(duration_s):
        await domains.run()


def pointing(address: str) -> set[tuple[str, str, str]]:
    return {("A", HOME.wildcard, address)}


async def test_only_working_credentials_are_stored(provider: Provider) -> None:
    await (domains := provider.node()).add(HOME, sets_address=False)
    with pytest.raises(ProviderError):
        await domains.add(replace(HOME, credentials={"auth_token": "wrong"}), sets_address=False)
    assert [each.credentials for each in provider.node().all()] == [HOME.credentials]
    assert (provider.folder / FILE_NAME).stat().st_mode & 0o777 == 0o600
    assert not provider.records


@pytest.mark.parametrize("name", ["example.org", "home.example.org", "vault.home.example.org"])
async def test_another_account_cannot_take_or_remove_a_domain(provider: Provider, name: str) -> None:
    await (domains := provider.node()).add(HOME, sets_address=False)
    with pytest.raises(ConflictError):
        await domains.add(replace(HOME, name=name, account="bob"), sets_address=False)
    with pytest.raises(NotFoundError):
        await domains.remove(name, account="bob")


async def test_an_existing_address_is_replaced_only_on_request(provider: Provider) -> None:
    provider.records = pointing("203.0.113.10")
    await (domains := provider.node()).add(HOME, sets_address=None)
    await run_for(domains, RETRY_S)
    await domains.remove(HOME.name, account="ada")
    assert provider.records == pointing("203.0.113.10")
    await domains.add(HOME, sets_address=True)
    assert provider.records == pointing(HERE)
    assert await domains.remove(HOME.name, account="ada") == ""
    assert (provider.records, provider.node().all()) == (set(), ())


async def test_an_alias_is_replaced_only_on_request(provider: Provider) -> None:
    provider.records = set(alias := {("CNAME", HOME.wildcard, "parking.example.net.")})
    await (domains := provider.node()).add(HOME, sets_address=None)
    assert provider.records == alias
    await domains.add(HOME, sets_address=True)
    assert provider.records == pointing(HERE)
    provider.records, provider.address = set(alias), "192.168.1.12"
    await run_for(domains, RETRY_S)
    assert provider.records == alias


async def test_the_address_follows_the_machine_through_an_outage(provider: Provider) -> None:
    await (domains := provider.node()).add(HOME, sets_address=None)
    provider.address, provider.is_down, provider.call_count = "192.168.1.12", True, 0
    await run_for(domains, RETRY_S / 2)
    assert (domains.problems(), provider.call_count) == ({"address of *.home.example.org": "rejected; try again"}, 1)
    provider.is_down = False
    await run_for(domains, RETRY_S)
    assert (provider.records, domains.problems()) == (pointing("192.168.1.12"), {})


async def test_a_resolver_that_hides_the_address_is_reported(provider: Provider) -> None:
    await (domains := provider.node()).add(HOME, sets_address=None)
    for provider.is_hidden in (True, False):
        await run_for(domains, UNRESOLVED_S + 2 * LOOK_S)
        assert ("rebind protection" in str(domains.problems())) is provider.is_hidden


async def test_a_challenge_record_is_removed_after_a_crash_but_not_during_its_order(provider: Provider) -> None:
    await (domains := provider.node()).add(HOME, sets_address=False)
    await DnsChallenge(HOME.name, domains, (), failure_count=0).show({CHALLENGE: "answer"})
    await run_for(domains, LOOK_S)
    assert provider.records == {("TXT", CHALLENGE, "answer")}
    await run_for(provider.node(), LOOK_S)
    assert not provider.records


async def test_the_removal_of_a_challenge_record_is_given_up(provider: Provider) -> None:
    await (domains := provider.node()).add(HOME, sets_address=False)
    await (order := DnsChallenge(HOME.name, domains, (), failure_count=0)).show({CHALLENGE: "answer"})
    provider.is_down, provider.call_count = True, 0
    await order.show({})
    await run_for(domains, (REMOVAL_ATTEMPT_MAX + 3) * RETRY_S)
    assert provider.call_count == REMOVAL_ATTEMPT_MAX


@pytest.mark.parametrize(
    ("is_lagging", "failure_count", "wait_s"),
    [(False, 0, SETTLE_S), (True, 0, PROPAGATION_S + SETTLE_S), (True, 5, 8 * (PROPAGATION_S + SETTLE_S))],
)
async def test_the_wait_for_a_record_is_limited(
    provider: Provider, is_lagging: bool, failure_count: int, wait_s: float
) -> None:
    await (domains := provider.node()).add(HOME, sets_address=False)
    provider.is_lagging, began_s = is_lagging, trio.current_time()
    await (order := DnsChallenge(HOME.name, domains, (), failure_count=failure_count)).show({CHALLENGE: "answer"})
    assert trio.current_time() - began_s == pytest.approx(wait_s, abs=challenge.POLL_S)
    assert ("did not reach the name servers of example.org (192.0.2.53)" in order.diagnosis) is is_lagging


ALIAS = ("CNAME", CHALLENGE, "home.challenges.example.net.")


async def test_an_alias_of_the_challenge_record_is_named_as_the_cause(provider: Provider) -> None:
    provider.records = {ALIAS}
    with pytest.raises(ConflictError, match=r"is an alias of home\.challenges\.example\.net"):
        await provider.node().add(HOME, sets_address=False)


async def test_an_alias_that_is_added_later_is_named_too(provider: Provider) -> None:
    await (domains := provider.node()).add(HOME, sets_address=False)
    provider.records = {ALIAS}
    with pytest.raises(ConflictError, match="is an alias"):
        await DnsChallenge(HOME.name, domains, (), failure_count=0).show({CHALLENGE: "answer"})


@pytest.mark.xfail(strict=True, reason="a challenge that is delegated by a CNAME record is not followed")
async def test_a_delegated_challenge_is_answered_at_its_target(provider: Provider) -> None:
    provider.records = {ALIAS}
    await (domains := provider.node()).add(HOME, sets_address=False)
    await DnsChallenge(HOME.name, domains, (), failure_count=0).show({CHALLENGE: "answer"})
    assert ("TXT", "home.challenges.example.net", "answer") in provider.records
