"""Tokens survive copying, and every kind of damage is reported without quoting the token."""

from __future__ import annotations

import re
import shlex
import textwrap

import pytest
from hypothesis import given
from hypothesis import strategies as st

from formation.core.errors import UsageError
from formation.core.manifest import TrustedCommittee
from formation.core.model.join_token import PREFIX, JoinToken, Member, format_token, parse_token

TOKEN = JoinToken(
    seed=b"s" * 32,
    network_id=b"n" * 32,
    expires_ms=1_800_000_000_000,
    is_voter=True,
    account=b"a" * 32,
    network_key=b"k" * 32,
    is_tls=False,
    trusted=TrustedCommittee(2, b"c" * 32),
    members=(Member(b"m" * 32, ("/ip4/192.0.2.1/tcp/4700", "/dns4/a.example/tcp/1")),),
)
TEXT = format_token(TOKEN)


def refusal(text: str) -> str:
    with pytest.raises(UsageError) as raised:
        parse_token(text)
    assert not re.search("[a-z2-7]{20}", raised.value.message + raised.value.hint)
    return raised.value.message


def test_a_token_is_one_shell_word_and_its_repr_has_no_secret() -> None:
    assert shlex.quote(TEXT) == TEXT
    assert "sss" not in repr(TOKEN)
    assert "kkk" not in repr(TOKEN)


@pytest.mark.parametrize(
    "pasted",
    [
        TEXT,
        f" '{TEXT}'\r\n",
        f"\ufeff\u201c{TEXT}\u201d",
        f"`formation join {TEXT}`",
        *(separator.join(textwrap.wrap(TEXT, 7)) for separator in ("\n", "\r\n  ", " \\\n", "\n> ")),
    ],
    ids=range(8),
)
def test_a_pasted_token_is_read(pasted: str) -> None:
    assert parse_token(pasted) == TOKEN


def test_every_truncation_is_reported_as_such() -> None:
    assert all("truncated" in refusal(TEXT[:length]) for length in range(len(PREFIX), len(TEXT)))


def test_every_changed_character_is_noticed() -> None:
    for index in range(len(PREFIX), len(TEXT)):
        for other in set("abA1") - {TEXT[index]}:
            assert "damaged" in refusal(TEXT[:index] + other + TEXT[index + 1 :])
    assert "altered" in refusal(TEXT + "a")


def test_other_versions_and_other_texts_are_told_apart() -> None:
    assert "newer version" in refusal(TEXT.replace("fmjoin1", "fmjoin2"))
    assert "not an invitation token" in refusal("K10abc::server:def")


@pytest.mark.parametrize("address", ['/ip4/192.0.2.1/tcp/1"', "/ip4/192.0.2.1/tcp/1\n", "/unix/run/x"])
def test_an_address_cannot_carry_other_text(address: str) -> None:
    fields = {name: getattr(TOKEN, name) for name in TOKEN.__struct_fields__}
    assert "invalid" in refusal(format_token(JoinToken(**fields | {"members": (Member(b"m" * 32, (address,)),)})))


@given(st.integers(0, len(TEXT)), st.integers(0, 9), st.text() | st.text("abc234 \n"))
def test_an_edited_token_is_refused_or_unchanged(at: int, removed_count: int, inserted: str) -> None:
    try:
        assert parse_token(TEXT[:at] + inserted + TEXT[at + removed_count :]) == TOKEN
    except UsageError:
        return
