"""Which login a repository gets from a credentials file and its helpers."""

import base64
import json
import os

import pytest

from formation.core.crypto.registry_login import ANONYMOUS, Credentials
from formation.core.errors import UsageError
from formation.pack.oci.registry_auth import find_credentials

HUB = "https://index.docker.io/v1/"
HELPER = f"""#!/bin/sh
[ "$1" = get ] || exit 2
case $(cat) in
{HUB}) echo '{{"ServerURL": "{HUB}", "Username": "hub", "Secret": "s"}}' ;;
token.example) echo '{{"Username": "<token>", "Secret": "refresh"}}' ;;
locked.example) echo secret; exit 1 ;;
*) echo "credentials not found in native keychain"; exit 1 ;;
esac
"""


def basic(user):
    return base64.b64encode(f"{user}:s".encode()).decode()


@pytest.fixture
def find(tmp_path, monkeypatch):
    (tmp_path / "docker-credential-own").write_text(HELPER)
    (tmp_path / "docker-credential-own").chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    monkeypatch.setenv("REGISTRY_AUTH_FILE", str(tmp_path / "config.json"))

    async def find(config, name, report=pytest.fail):
        (tmp_path / "config.json").write_text(config if isinstance(config, str) else json.dumps(config), encoding="utf-8-sig")
        return await find_credentials(*name.split("/", 1), report=report)

    return find


async def test_the_most_specific_entry_wins(find):
    """`docker login` writes its own tokens below Docker Hub's key, and podman writes logins for namespaces."""
    users = {HUB: "hub", f"{HUB}access-token": "access", f"{HUB}refresh-token": "refresh", "a.example/team": "team"}
    users |= {"a.example": "host", "http://b.example:5000/v2/": "url", "a.example/other": "other"}
    users["https://d.example/artifactory/api/docker/x"] = "path"
    config = {"auths": {key: {"auth": basic(user)} for key, user in users.items()} | {"https://a.example": {}}}
    wanted = {"docker.io/alpine": "hub", "a.example/team/app": "team", "a.example/teams": "host", "b.example:5000/x": "url"}
    for name, user in (wanted | {"d.example/team/app": "path"}).items():
        assert await find(config, name) == Credentials(basic=basic(user))
    assert await find(config, "b.example/x") == ANONYMOUS
    entry = {"username": "me", "password": "s", "identitytoken": "t"}
    assert await find({"auths": {"c": entry}}, "c/x") == Credentials(basic=basic("me"), identity_token="t")


async def test_credential_helpers_are_used(find):
    config = {"auths": {HUB: {}, "a.example": {"auth": basic("file")}}, "credsStore": "own"}
    assert await find(config, "docker.io/alpine") == Credentials(basic=basic("hub"))
    assert await find(config, "a.example/x") == Credentials(basic=basic("file"))
    config = {"credsStore": "absent", "credHelpers": {"token.example": "own"}}
    assert await find(config, "token.example/x") == Credentials(identity_token="refresh")


@pytest.mark.parametrize(("helper", "why"), [("own", "failed with status 1"), ("absent", "could not run")])
async def test_a_failed_helper_is_a_warning(find, helper, why):
    """A public image needs no login."""
    warnings = []
    assert await find({"credsStore": helper}, "locked.example/x", warnings.append) == ANONYMOUS
    assert f"docker-credential-{helper} {why}" in warnings[0]
    assert "secret" not in warnings[0]


@pytest.mark.parametrize("text", ["secret", '{"auths": {"a": {"auth": "not base64: secret"}}}', '{"credsStore": "a/secret"}'])
async def test_an_error_never_quotes_the_file(find, text):
    with pytest.raises(UsageError, match="is not a valid registry credentials file") as caught:
        await find(text, "a/b")
    assert "secret" not in str(caught.value) + caught.value.hint
