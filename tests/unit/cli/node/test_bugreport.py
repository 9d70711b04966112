"""What a bug report contains, and which secrets it must not contain."""

from __future__ import annotations

import base64
import os
import tarfile
from pathlib import Path
from typing import Protocol

import pytest

from formation.core.crypto.keys import KeyPair, write_key_file
from formation.core.model.secret import Secret, Secrets, encode_secrets, private_secret
from formation.core.model.workload.private import PrivateConfig
from tests.unit.cli.fake_node import FakeNode
from tests.unit.cli.state_answers import answers

TOKEN = "Tok3n-of-the-API_that-opens-everything"
PASSWORD = "correct horse battery staple"
GIVEN = 'pa"ss-wörd'
ACCOUNT = KeyPair(b"\x01" * 32)
NODE_KEY = KeyPair(bytes(range(100, 132)))
TUNNEL_KEY = KeyPair(bytes(range(32)))
NETWORK_KEY = bytes(range(200, 232))


class _Result(Protocol):
    status: int
    out: str
    err: str


class _Run(Protocol):
    def __call__(self, *arguments: str) -> _Result: ...


def forms(secret: bytes) -> list[bytes]:
    """Return the forms in which a program might print the secret."""
    shown = repr(secret)[2:-1]
    texts = [secret.hex(), secret.hex().upper(), shown, shown.replace("\\", "\\\\"), str(list(secret))[1:-1]]
    texts += [encode(secret).decode().rstrip("=") for encode in (base64.b64encode, base64.urlsafe_b64encode)]
    return [secret, *(text.encode() for text in texts)]


def plant(node: FakeNode, home: Path, monkeypatch: pytest.MonkeyPatch) -> dict[str, list[bytes]]:
    """Put secrets in their usual files, and leak all of them into the node's log and responses."""
    data = home / "data"
    write_key_file(data / "node.key", NODE_KEY)
    (data / "api.token").write_text(f"{TOKEN}\n")
    write_key_file(data / "mesh" / "tunnel.key", TUNNEL_KEY)
    labels, options = {"widget.key": "label-value-8"}, {"media": ("password=option-value-9",)}
    private = private_secret(PrivateConfig(env={"a.b": "private-value-7"}, labels=labels, nas_options=options))
    given = Secrets(account=ACCOUNT.account_id, salt=bytes(32), secrets=(Secret("DB", f"{GIVEN}\n".encode()), private))
    (data / "vms" / "secrets").mkdir(parents=True)
    (data / "vms" / "secrets" / "0123").write_bytes(b"formation-secrets 1\n" + encode_secrets(given))
    (data / "private.key").write_text(f"/key/swarm/psk/1.0.0/\n/base16/\n{NETWORK_KEY.hex()}\n")
    secrets = {"node": NODE_KEY.seed, "tunnel": TUNNEL_KEY.seed, "account": ACCOUNT.seed, "network": NETWORK_KEY}
    secrets |= {"token": TOKEN.encode(), "given": GIVEN.encode(), "private": b"private-value-7"}
    secrets |= {"label": b"label-value-8", "option": b"option-value-9"}
    planted = {name: forms(secret) for name, secret in secrets.items()} | {"password": [PASSWORD.encode()]}
    told = [form.decode("utf-8") for name, each in planted.items() if name != "password" for form in each[1:]]
    told += [TOKEN, GIVEN]
    node.add_vm("web")
    vm = next(iter(node.vms.values()))
    vm["spec"]["env"] = {"DB_PASSWORD": PASSWORD}
    vm["descriptions"] = [PASSWORD]
    vm["reason"] = " ".join(told)
    node.answers |= answers()
    node.tell("vm.requested", vm["vm_id"], trace_id="t", env={"DB_PASSWORD": PASSWORD}, name="web")
    node.tell("value.put", "v", trace_id="t", value=PASSWORD)
    programs = home / "bin"
    programs.mkdir()
    (home / "journal").write_text("node.ready\n" + "\n".join(told))
    (programs / "journalctl").write_text(f"#!/bin/sh\ncat '{home}/journal'\n")
    (programs / "journalctl").chmod(0o755)
    monkeypatch.setenv("PATH", f"{programs}:{os.environ['PATH']}")
    return planted


def test_the_report_contains_no_secret(run: _Run, node: FakeNode, home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Keys, tokens and VM secrets are removed in every encoding, and the diagnostic data is kept."""
    planted = plant(node, home, monkeypatch)
    result = run("bugreport", "--out", "r.tar.gz", "-q")
    assert (result.status, result.out) == (0, "r.tar.gz\n")
    assert (home / "r.tar.gz").stat().st_mode & 0o777 == 0o600
    with tarfile.open(home / "r.tar.gz") as archive:
        texts = {Path(member.name).name: archive.extractfile(member).read() for member in archive}  # type: ignore[union-attr] # all are files
    found = [(name, file) for name, each in planted.items() for form in each for file, text in texts.items() if form in text]
    assert found == []
    assert b"node.ready" in texts["log.txt"]
    assert b"DB_PASSWORD" in texts["vms.json"]
    assert b"vm.requested" in texts["events.jsonl"]
    assert b"data_dir" in texts["settings.toml"]
    assert b"libp2p " in texts["packages.txt"]


def test_a_report_is_written_without_a_node(run: _Run, home: Path) -> None:
    """Each missing response is marked as missing. An existing report is not overwritten."""
    assert run("bugreport", "--out", "r.tar.gz").status == 0
    with tarfile.open(home / "r.tar.gz") as archive:
        names = {Path(name).name for name in archive.getnames()}
    assert {"about.json", "settings.toml", "status.json.missing"} <= names
    again = run("bugreport", "--out", "r.tar.gz")
    assert again.status == 1
    assert "r.tar.gz" in again.err
