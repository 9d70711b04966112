from __future__ import annotations

import random

import pytest

from formation.vmm.lifecycle.port_check import is_open

ANY, LOOPBACK, ETH0 = "00000000", "0100007F", "0F02000A"
ANY6, LOOPBACK6, MAPPED = "0" * 32, "0" * 24 + "01000000", "0" * 16 + "FFFF0000"


def table(*addresses: str) -> bytes:
    return "".join(f"   0: {each}:0050 {'0' * len(each)}:0000 0A 00000000:00000000\n" for each in addresses).encode()


@pytest.mark.parametrize(
    ("addresses", "accepts_on_loopback", "expected"),
    [
        ((), False, False),
        ((), True, True),
        ((ANY,), True, True),
        ((ANY6,), True, True),
        ((ANY6,), False, False),
        ((LOOPBACK,), True, False),
        ((LOOPBACK, LOOPBACK6), True, False),
        ((MAPPED + LOOPBACK,), True, False),
        ((ETH0,), False, True),
        ((MAPPED + ETH0,), False, True),
        ((LOOPBACK, ETH0), True, True),
    ],
)
def test_a_port_is_open_only_if_it_is_reachable_from_outside(
    addresses: tuple[str, ...], accepts_on_loopback: bool, expected: bool
) -> None:
    assert is_open(table(*addresses), accepts_on_loopback=accepts_on_loopback) is expected


def test_damaged_tables_are_judged_without_an_error() -> None:
    rng, results = random.Random(1), set()
    for _ in range(2000):
        data = bytearray(table(rng.choice((LOOPBACK, ETH0, MAPPED + ETH0))))
        data[rng.randrange(len(data))] = rng.randrange(256)
        results.add(is_open(bytes(data), accepts_on_loopback=False))
    assert results == {False, True}
