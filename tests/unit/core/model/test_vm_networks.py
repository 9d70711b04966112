"""VM networks, associations and rules, and how they are parsed from account values."""

from __future__ import annotations

import pytest

from formation.core.crypto.keys import KeyPair
from formation.core.errors import UsageError
from formation.core.model.vm_networks import (
    NETWORK_COUNT_MAX,
    NETWORK_NAME_LENGTH_MAX,
    Association,
    Network,
    Port,
    Rule,
    Statement,
    check_networks,
    network_key,
    parse_port,
    read_statement,
)

ANN, BOB = (KeyPair(letter * 32).account_id for letter in (b"a", b"b"))
LONGEST = "n" * NETWORK_NAME_LENGTH_MAX
VM_ID = "vm-" + "a" * 16
BACK, SHOP = Network(ANN, "back"), Network(BOB, "shop")


@pytest.mark.parametrize(
    "statement",
    [
        BACK,
        Association(BACK, SHOP),
        Association(Network(ANN, LONGEST), Network(BOB, LONGEST)),
        Rule(ANN, "back", None, None),
        Rule(ANN, VM_ID, Port(22, "tcp"), None, is_allowed=True),
        Rule(ANN, LONGEST, Port(65_535, "udp"), Network(BOB, LONGEST)),
    ],
)
def test_statement_round_trips_as_an_account_value(statement: Statement) -> None:
    key = network_key(statement.name) if isinstance(statement, Network) else statement.key
    value = statement.value if isinstance(statement, Rule) else b""
    assert read_statement(ANN, key, value) == statement
    assert read_statement(ANN, key, None) is None


@pytest.mark.parametrize(
    "key",
    [
        "image/web:1",
        "net/",
        "net/No",
        "net/any",
        f"net/{VM_ID}",
        f"net/{LONGEST}n",
        "net/back/with/shop",
        f"net/back/with/{BOB}",
        "net/back/with/did:key:x/shop",
        f"net/back/with/{BOB}/shop/more",
        "net/back/in/22-tcp",
        "net/back/in/22/any",
        "net/back/in/022-tcp/any",
        "net/back/in/65536-tcp/any",
        "net/back/in/22-sctp/any",
        "net/back/in/all/any",
        "net/back/in/22-tcp/any/any",
        "net/back/out/22-tcp/any",
    ],
)
def test_other_keys_are_ignored(key: str) -> None:
    """Accounts can write any key. Each statement has exactly one valid spelling."""
    assert read_statement(ANN, key, b"allow") is None


def test_rule_with_an_unknown_action_is_ignored() -> None:
    rule = Rule(ANN, "back", Port(22, "tcp"), SHOP)
    assert read_statement(ANN, rule.key, b"Allow") is None


def test_ports_are_parsed_and_default_to_tcp() -> None:
    assert [parse_port(text) for text in ("5432", "53/udp", "all")] == [Port(5432, "tcp"), Port(53, "udp"), None]
    for text in ("0", "65536", "http", "22/icmp", "٢٢", "22\n"):
        with pytest.raises(UsageError, match="is not a valid port"):
            parse_port(text)


def test_vm_networks_are_unique_limited_and_optional() -> None:
    assert check_networks(()) == ()
    with pytest.raises(UsageError, match="duplicate network"):
        check_networks(("back", "back"))
    with pytest.raises(UsageError, match=r"too many \(65\)"):
        check_networks(tuple(f"n{number}" for number in range(NETWORK_COUNT_MAX + 1)))
