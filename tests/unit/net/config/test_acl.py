"""Access rules between VM networks, as docs/reference/networks.md describes them, and their limits."""

from __future__ import annotations

import pytest

from formation.core.model.vm_networks import DEFAULT_NETWORK, Association, Network, Port, Rule
from formation.net.config.acl import ASSOCIATION_COUNT_MAX, EVERYTHING, NOTHING, RULE_COUNT_MAX, Access, Group, Networks
from tests.runner.work import lines_at_most
from tests.unit.net.mesh_values import ANN, BOB, add_statements, joined, remove_statements, vm, vm_id

DEFAULT, BACK, SHOP = Network(ANN, DEFAULT_NETWORK), Network(ANN, "back"), Network(BOB, "shop")
SSH, WEB, SQL = Port(22, "tcp"), Port(80, "tcp"), Port(5432, "tcp")
DB = vm_id("c")


def access(networks: Networks, source: str) -> Access:
    """Return what `source` may reach on VM `c`, which is in `back` and exposes port 80."""
    sources = {
        "within": vm("a", ANN, networks=("back",)),
        "own": vm("a", ANN),
        "foreign": vm("e", BOB, networks=("shop",)),
        "both": vm("a", ANN, networks=("default", "back")),
    }
    target = vm("c", ANN, networks=("back",))
    return networks.access(networks.group_of(sources[source]), networks.group_of(target), frozenset({WEB}))


@pytest.mark.parametrize(
    ("source", "rules", "expected"),
    [
        ("within", (), EVERYTHING),
        ("own", (), Access(frozenset({WEB}))),
        ("foreign", (), Access(frozenset({WEB}))),
        # Rules for all sources, and for one source.
        ("within", (Rule(ANN, "back", SSH, None),), Access(frozenset({SSH}), is_rest_open=True)),
        ("own", (Rule(ANN, "back", SSH, SHOP, True),), Access(frozenset({WEB}))),
        ("foreign", (Rule(ANN, "back", SSH, SHOP, True),), Access(frozenset({WEB, SSH}))),
        # The more specific rule wins: one port over all ports, one source over all sources, a VM over its network.
        ("own", (Rule(ANN, "back", None, None), Rule(ANN, "back", SQL, None, True)), Access(frozenset({SQL}))),
        ("own", (Rule(ANN, "back", None, DEFAULT), Rule(ANN, "back", SQL, None, True)), NOTHING),
        ("own", (Rule(ANN, DB, None, None), Rule(ANN, "back", SQL, DEFAULT, True)), NOTHING),
        # Rules of another account have no effect.
        ("foreign", (Rule(BOB, "back", None, None, True), Rule(BOB, DB, None, None, True)), Access(frozenset({WEB}))),
        # Each pair of networks is evaluated with its own rules.
        ("both", (Rule(ANN, "back", None, BACK), Rule(ANN, "back", SQL, DEFAULT, True)), Access(frozenset({WEB, SQL}))),
    ],
)
def test_access_follows_the_most_specific_rule(source: str, rules: tuple[Rule, ...], expected: Access) -> None:
    """`back` is joined to the default network and to another account's network."""
    networks = Networks()
    add_statements(networks, BACK, SHOP, *joined(DEFAULT, BACK), *joined(BACK, SHOP), *rules)
    assert access(networks, source) == expected


def test_networks_are_joined_only_if_both_sides_agree() -> None:
    """Both networks must also exist. A one-sided association is only an offer."""
    networks = Networks()
    ours, theirs = joined(BACK, SHOP)
    add_statements(networks, BACK, SHOP, theirs)
    assert (networks.offers_received(BACK), networks.offers_made(BACK), networks.joined(BACK)) == ((SHOP,), (), frozenset())
    assert access(networks, "foreign") == NOTHING
    assert networks.associated_accounts([ANN]) == {ANN}
    add_statements(networks, ours)
    assert networks.joined(BACK) == {SHOP}
    assert networks.associated_accounts([ANN]) == {ANN, BOB}
    remove_statements(networks, SHOP)
    assert access(networks, "foreign") == NOTHING
    assert networks.joined(SHOP) == frozenset()
    remove_statements(networks, BACK)
    assert networks.of(ANN) == (DEFAULT,)


def test_too_many_rules_block_all_traffic() -> None:
    networks = Networks()
    rules = [Rule(ANN, "back", Port(number, "tcp"), None, True) for number in range(1, RULE_COUNT_MAX + 2)]
    add_statements(networks, BACK, *rules)
    assert access(networks, "within") == NOTHING
    remove_statements(networks, rules[0])
    assert access(networks, "within") == EVERYTHING


def test_associations_beyond_the_limit_are_ignored() -> None:
    """They are ranked by account and name, not by creation time."""
    networks = Networks()
    others = [Network(ANN, f"n{number:02}") for number in range(ASSOCIATION_COUNT_MAX + 1)]
    add_statements(networks, BACK, *others, *(side for other in others for side in joined(BACK, other)))
    assert networks.joined(BACK) == set(others[:-1])


def test_thousands_of_rules_and_associations_are_evaluated_quickly() -> None:
    """Each VM is its own group, and a node evaluates all groups after every change."""
    networks = Networks()
    add_statements(networks, *(Association(Network(ANN, "default"), Network(BOB, f"n{number}")) for number in range(3_000)))
    source = Group(ANN, ("default",), ())
    rules = [Rule(ANN, vm_id("a"), Port(number, "tcp"), None, True) for number in range(1, 3_000)]
    with lines_at_most(200 * len(rules)):
        assert {networks.access(source, Group(ANN, ("default",), (rule,)), frozenset()) for rule in rules} == {EVERYTHING}
