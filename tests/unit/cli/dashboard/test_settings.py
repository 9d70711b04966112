"""A browser's destinations and targets get nothing of the node's machine. Each is refused before any connection."""

from types import SimpleNamespace

import pytest

from formation.cli.dashboard.settings import add_destination, add_target
from formation.core.errors import ConflictError, DeniedError, UsageError

TARGETS = SimpleNamespace(list=lambda: [{"name": "usb"}])
CLOUD = SimpleNamespace(api=None, signer=SimpleNamespace(account_id=""), backups=SimpleNamespace(targets=TARGETS))


def add(name="nas", **form):
    return add_target(CLOUD, None, {"kind": "target", "app": "", "new_target": {"name": name, **form}})


@pytest.mark.parametrize(
    "url",
    [
        "json://127.0.0.1:1/",
        "json://user:a/b@LOCALHOST:1/",
        "form://[::1]:1/",
        "json://[::ffff:127.0.0.1]:1/",
        "json://2130706433:1/",
        "json://%30.0.0.0:1/",
        "mailto://me:secret@nas?smtp=127.0.0.1",
    ],
)
def test_a_destination_cannot_be_a_local_address(url):
    with pytest.raises(DeniedError, match="local address"):
        add_destination(CLOUD, None, {"kind": "notify", "app": "", "url": url})


@pytest.mark.parametrize("location", ["/mnt/usb", "backups", "~/backups", "s3:http://localhost:1/b", "sftp://me@127.0.0.1:1/b"])
def test_a_target_cannot_be_a_directory_or_a_local_address(location):
    with pytest.raises(DeniedError, match="a browser can"):
        add(location=location, key_id="id", secret="secret")


def test_a_target_gets_no_credentials_of_the_machine_and_replaces_no_other(monkeypatch):
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", "id")
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "secret")
    with pytest.raises(UsageError, match="credentials are missing"):
        add(location="s3://bucket")
    with pytest.raises(ConflictError, match="named usb already"):
        add("usb", location="s3://bucket", key_id="id", secret="secret")
