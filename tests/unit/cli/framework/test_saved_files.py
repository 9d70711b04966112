"""Files as Windows tools save them, and terminals that do not use UTF-8."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from formation.cli.api import _body
from formation.cli.vms.secrets import read_secrets
from formation.client.keystore import Keystore
from formation.core.config import load_settings
from formation.core.errors import UsageError
from formation.core.manifest import read_draft, read_manifest
from formation.node.http.token import api_token
from formation.p2p.libp2p.swarm_key import parse_network_key
from tests.unit.cli.conftest import Run
from tests.unit.cli.fake_node import FakeNode

with_marks = pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "utf-16-le"])


def save_again(path: Path, encoding: str) -> None:
    path.write_bytes(path.read_text().replace("\n", "\r\n").encode(encoding))


@with_marks
def test_a_secret_variable_loses_its_byte_order_mark_and_carriage_return(tmp_path: Path, encoding: str) -> None:
    """A secret file keeps every byte."""
    data = "pw\r\n".encode(encoding)
    (tmp_path / "pw").write_bytes(data)
    assert [secret.value for secret in read_secrets([f"A=@{tmp_path}/pw"], [f"B=@{tmp_path}/pw"])] == [data, b"pw\n"]


@with_marks
def test_a_key_backup_is_restored(run: Run, home: Path, encoding: str) -> None:
    account = run("key", "show", "-q").out
    assert run("key", "backup", "words").status == 0
    save_again(home / "words", encoding)
    (home / "config" / "formation" / "account.key").unlink()
    assert run("key", "restore", "words", "-q").out == account != ""


@with_marks
def test_settings_are_read(home: Path, monkeypatch: pytest.MonkeyPatch, encoding: str) -> None:
    """The byte order mark is not part of the first line."""
    (home / "config.toml").write_bytes('[node]\r\nname = "marked"\r\n'.encode(encoding))
    monkeypatch.setenv("FORMATION_CONFIG", str(home / "config.toml"))
    assert load_settings({})["node.name"].value == "marked"


@with_marks
def test_a_manifest_is_read(run: Run, home: Path, monkeypatch: pytest.MonkeyPatch, encoding: str) -> None:
    """Its signatures cover the content, not the bytes of the file."""
    monkeypatch.setenv("FORMATION_NETWORK", str(home / "network.toml"))
    assert run("init", "--no-input").status == 0
    before = read_draft(home / "network.toml")
    save_again(home / "network.toml", encoding)
    assert read_draft(home / "network.toml") == before


def test_an_empty_manifest_is_reported_as_empty(tmp_path: Path) -> None:
    """A failed download leaves such a file."""
    (tmp_path / "network.toml").touch()
    with pytest.raises(UsageError, match="the file is empty"):
        read_manifest(tmp_path / "network.toml")


@pytest.mark.slow
def test_commands_work_on_a_latin1_terminal(node: FakeNode) -> None:
    """Text gets substitutes, and JSON keeps its exact values."""
    node.add_vm("web")["spec"]["env"] = {"A": "é…\U0001f600"}

    def output(*words: str) -> bytes:
        env = os.environ | {"PYTHONIOENCODING": "latin-1"}
        return subprocess.run(
            [sys.executable, "-m", "formation.cli.main", *words], env=env, capture_output=True, check=True
        ).stdout

    assert b"web-1, web-2, ..." in output("vm", "create", "--help")
    assert json.loads(output("vm", "show", "web", "--json"))["spec"]["env"] == {"A": "é…\U0001f600"}


@with_marks
def test_a_key_and_its_passphrase_file_are_read(run: Run, home: Path, encoding: str) -> None:
    path = home / "config" / "formation" / "account.key"
    key = Keystore(path).key()
    (home / "pass").write_text("grün 上\nsecond line\n")
    assert run("key", "encrypt", "--passphrase-file", "pass").status == 0
    path.write_text(path.read_text().replace("\n", " \n"))
    save_again(path, encoding)
    save_again(home / "pass", encoding)
    assert Keystore(path, "pass").key().public_key == key.public_key


def test_a_key_that_was_encrypted_with_the_byte_order_mark_still_opens(home: Path) -> None:
    """Version 0.1.0 took the mark for a part of the passphrase."""
    path = home / "config" / "formation" / "account.key"
    public_key = Keystore(path).public_key()
    Keystore(path).set_passphrase("\ufeffpw")
    (home / "pass").write_bytes("pw\r\n".encode("utf-8-sig"))
    assert Keystore(path, "pass").key().public_key == public_key


@with_marks
def test_a_token_and_a_pre_shared_key_are_read(tmp_path: Path, encoding: str) -> None:
    token = api_token(tmp_path)
    save_again(next(tmp_path.iterdir()), encoding)
    assert api_token(tmp_path) == token
    text = f"/key/swarm/psk/1.0.0/ \r\n/base16/\r\n{'ab' * 32}\r\n"
    assert parse_network_key(text.encode(encoding), what="key") == b"\xab" * 32


@with_marks
def test_a_json_request_body_is_sent_as_utf_8(home: Path, encoding: str) -> None:
    (home / "body").write_bytes('{"level": "é"}\r\n'.encode(encoding))
    assert _body("@body") == '{"level": "é"}\n'.encode()
    (home / "body").write_bytes(binary := "not JSON\r\n".encode(encoding))
    assert _body("@body") == binary


def test_an_ignore_pattern_in_a_legacy_encoding_is_an_error(run: Run, home: Path) -> None:
    """It would match nothing, and the file would go into the image."""
    (home / "Formfile").write_bytes(b"NAME a\rFROM busybox\rCOPY . /app\r")
    (home / ".formignore").write_bytes("# Schlüssel\nschlüssel\n".encode("latin-1"))
    assert ".formignore:2:5: expected UTF-8 text" in run("image", "build", "--check").err


@pytest.mark.slow
def test_file_names_are_utf_8_in_an_ascii_locale(node: FakeNode, home: Path) -> None:
    (home / "café").write_text("x")
    (home / "Formfile").write_text("NAME a\nFROM busybox\nCOPY café /app/\n")
    env = os.environ | {"LC_ALL": "C", "PYTHONUTF8": "0", "PYTHONCOERCECLOCALE": "0"}
    done = subprocess.run([sys.executable, "-m", "formation", "image", "build"], env=env, capture_output=True, check=True)
    assert node.builds[0][1]["café"] == b"x"
    assert (done.stdout + done.stderr).isascii()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("redirection", "status", "error"),
    [(">/dev/full", 1, "No space left"), (">&- <&-", 0, ""), (">/dev/full 2>&1", 1, "")],
)
def test_unwritable_output_ends_a_command_without_a_traceback(home: Path, redirection: str, status: int, error: str) -> None:
    command = ["sh", "-c", f'exec "$0" -m formation completion bash {redirection}', sys.executable]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == status
    assert error in done.stderr if error else not done.stderr
