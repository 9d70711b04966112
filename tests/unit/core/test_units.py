from __future__ import annotations

import pytest

from formation.core.errors import UsageError
from formation.core.units import GIB, KIB, MIB, format_count, format_duration, format_size, parse_duration_s, parse_size_bytes


@pytest.mark.parametrize(
    ("text", "size_bytes"),
    [
        ("1KiB", KIB),
        ("512MiB", 512 * MIB),
        ("2GiB", 2 * GIB),
        ("1TiB", 1024 * GIB),
        ("1.5G", 3 * GIB // 2),
        ("3M", 3 * MIB),
        ("4K", 4 * KIB),
        ("1T", 1024 * GIB),
        (" 7 MiB ", 7 * MIB),
        ("0K", 0),
        ("512m", 512 * MIB),
        ("2GB", 2 * GIB),
        ("2Gi", 2 * GIB),
    ],
)
def test_sizes_are_binary(text: str, size_bytes: int) -> None:
    """K, M, G and T are powers of 1024, in either case and with any of the usual suffixes."""
    assert parse_size_bytes(text, what="memory") == size_bytes


@pytest.mark.parametrize(
    "text", ["", "MiB", "512", "2B", "2gibb", "-1GiB", "1e3K", "1.G", "½G", "٣G", "9" * 400 + "GiB", "1GiB\n2"]
)
def test_invalid_size_is_rejected(text: str) -> None:
    with pytest.raises(UsageError, match=r"^memory: .* is not a size with a unit$") as caught:
        parse_size_bytes(text, what="memory")
    assert caught.value.hint.startswith("write ")


def test_size_without_a_unit_gets_suggestions() -> None:
    with pytest.raises(UsageError) as caught:
        parse_size_bytes("512", what="memory")
    assert caught.value.hint == "write 512MiB or 512GiB"


@pytest.mark.parametrize(
    ("text", "duration_s"), [("90s", 90.0), ("5m", 300.0), ("250ms", 0.25), ("1.5h", 5400.0), (" 1s ", 1.0), ("0s", 0.0)]
)
def test_durations_have_a_unit(text: str, duration_s: float) -> None:
    assert parse_duration_s(text, what="timeout") == pytest.approx(duration_s)


@pytest.mark.parametrize("text", ["", "90", "s", "1w", "-1s", "1 s", "inf", "9" * 400 + "s"])
def test_invalid_duration_is_rejected(text: str) -> None:
    with pytest.raises(UsageError, match=r"^timeout: .* is not a duration with a unit$"):
        parse_duration_s(text, what="timeout")


@pytest.mark.parametrize(
    ("size_bytes", "text"),
    [
        (0, "0B"),
        (1023, "1023B"),
        (KIB, "1KiB"),
        (1536, "1.5KiB"),
        (MIB, "1MiB"),
        (3 * GIB // 2, "1.5GiB"),
        (2048 * GIB, "2048GiB"),
    ],
)
def test_sizes_are_shown_in_the_largest_unit(size_bytes: int, text: str) -> None:
    """One decimal place is shown, unless it is zero."""
    assert format_size(size_bytes) == text


@pytest.mark.parametrize(
    ("duration_s", "text"),
    [
        (0.0, "0ms"),
        (0.85, "850ms"),
        (0.9996, "1.0s"),
        (4.2, "4.2s"),
        (60.0, "1m00s"),
        (185.0, "3m05s"),
        (7800.0, "2h10m"),
        (47 * 3600.0, "47h00m"),
        (76 * 3600.0, "3d4h"),
    ],
)
def test_durations_are_shown_in_two_units_at_most(duration_s: float, text: str) -> None:
    assert format_duration(duration_s) == text


def test_count_of_one_is_singular() -> None:
    assert [format_count(number, "voter") for number in (0, 1, 4, "?")] == ["0 voters", "1 voter", "4 voters", "? voters"]
