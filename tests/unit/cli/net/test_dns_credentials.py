"""The credentials file of `formation net domain add`."""

import pytest

from formation.cli.net.dns_credentials import parse_credentials
from formation.core.errors import UsageError


def test_a_value_may_contain_equals_signs() -> None:
    text = "# Knot\nAUTH-TOKEN = hmac-sha256:home:YQ==\n\nddns_server=192.0.2.53\n"
    assert parse_credentials(text) == {"auth_token": "hmac-sha256:home:YQ==", "ddns_server": "192.0.2.53"}


def test_a_bare_token_is_not_quoted() -> None:
    with pytest.raises(UsageError, match=r"^line 1 of the credentials is not OPTION=VALUE$"):
        parse_credentials("not-a-real-token\n")
