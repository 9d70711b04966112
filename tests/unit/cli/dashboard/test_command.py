"""`formation dashboard` prints a private sign-in URL, and sends the owner's permits to read logs."""

from __future__ import annotations

from base64 import urlsafe_b64decode
from pathlib import Path
from typing import Protocol

import pytest

from formation.core.crypto.keys import KeyPair
from formation.core.intent import parse_intent
from tests.unit.cli.fake_node import FakeNode

URL = "http://127.0.0.1:4790/#sign-in=t1cket"


class _Result(Protocol):
    status: int
    out: str
    err: str


class _Run(Protocol):
    def __call__(self, *arguments: str) -> _Result: ...


@pytest.fixture
def asked(node: FakeNode) -> FakeNode:
    node.answers["POST dashboard"] = {"address": "http://127.0.0.1:4790", "url": URL, "expires_in_s": 120.0}
    return node


def test_log_permits_are_sent_only_for_the_accounts_own_vms(run: _Run, asked: FakeNode) -> None:
    """Each permit is signed for one VM."""
    mine = asked.add_vm("web", letter="a", owner=KeyPair(b"\x01" * 32).account_id)
    asked.add_vm("other", letter="b", owner="did:key:other")
    # After a rotation, the account id is no longer derived from the current key.
    assert run("account", "rotate").status == 0
    result = run("dashboard", "-q")
    assert (result.status, result.out) == (0, f"{URL}\n")
    ((path, body),) = asked.posts
    assert (path, [*body["permits"]]) == ("dashboard", [mine["vm_id"]])
    intent = parse_intent(urlsafe_b64decode(body["permits"][mine["vm_id"]])).intent
    assert (intent.verb, intent.object_id) == ("vm.attach", mine["vm_id"])


def test_a_console_permit_is_sent_only_on_request(run: _Run, asked: FakeNode) -> None:
    vm_id = asked.add_vm("web", letter="a", owner=KeyPair(b"\x01" * 32).account_id)["vm_id"]
    assert (run("dashboard").status, run("dashboard", "--console", "web").status) == (0, 0)
    without, given = (body["consoles"] for _, body in asked.posts)
    assert (without, [*given]) == ({}, [vm_id])
    assert parse_intent(urlsafe_b64decode(given[vm_id])).intent.verb == "vm.exec"


def test_open_passes_the_url_in_a_private_file(run: _Run, asked: FakeNode, home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Other users can read a process's arguments, so the URL must not be one of them."""
    opener = home / "xdg-open"
    opener.write_text(f'#!/bin/sh\necho "$@" >{home}/arguments\n')
    opener.chmod(0o755)
    monkeypatch.setenv("PATH", str(home), prepend=":")
    monkeypatch.setenv("XDG_RUNTIME_DIR", str(home))
    assert run("dashboard", "--open").status == 0
    page = Path((home / "arguments").read_text().strip())
    assert page.stat().st_mode & 0o777 == 0o600
    assert f"url={URL}" in page.read_text()
    monkeypatch.delenv("XDG_RUNTIME_DIR")
    assert "no desktop" in run("dashboard", "--open").err
