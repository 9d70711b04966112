from __future__ import annotations

import errno
import os
import subprocess
from pathlib import Path

import pytest

from formation.client.keystore import Keystore
from tests.unit.cli.conftest import Run
from tests.unit.cli.fake_node import FakeNode
from tests.unit.cli.terminal import terminal

pytestmark = pytest.mark.slow

KEY = Path("config/formation/account.key")


def test_an_encrypted_key_signs_only_with_its_passphrase(run: Run, node: FakeNode, monkeypatch: pytest.MonkeyPatch) -> None:
    """Read-only commands need no passphrase, and decrypting restores the original file."""
    plain, account = KEY.read_text(), run("key", "show", "-q").out
    Path("right").write_text("open sesame\n")
    Path("wrong").write_text("open barley\n")
    assert run("key", "encrypt").status == 2
    assert run("key", "encrypt", "--passphrase-file", "right").status == 0
    assert plain.split()[1] not in KEY.read_text()
    assert run("key", "show", "-q").out == account
    assert [run(*words.split()).status for words in ("init", "account show", "image list")] == [0, 0, 0]
    assert "FORMATION_PASSPHRASE_FILE" in run("value", "put", "a", "1").err
    monkeypatch.setenv("FORMATION_PASSPHRASE_FILE", "wrong")
    assert [run(*words.split()).status for words in ("value put a 1", "key decrypt", "key backup words")] == [4, 4, 4]
    assert node.intents == []
    monkeypatch.setenv("FORMATION_PASSPHRASE_FILE", "right")
    assert run("value", "put", "a", "1").status == 0
    assert run("key", "decrypt").status == 0
    assert KEY.read_text() == plain


def test_a_rotated_key_stays_encrypted_and_can_be_restored_from_its_backup(
    run: Run, node: FakeNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The restored key belongs to the same account. No file is overwritten, and the recovery phrase is never printed."""
    account = run("key", "show", "-q").out
    Path("right").write_text("open sesame")
    monkeypatch.setenv("FORMATION_PASSPHRASE_FILE", "right")
    run("key", "encrypt", "--passphrase-file", "right")
    assert run("account", "rotate").status == 0
    assert Keystore(KEY).is_encrypted()
    told = run("key", "backup", "words")
    assert (told.out, told.err) == (
        "",
        "Copy words to paper, then delete it: anyone who has these words controls the account.\n",
    )
    assert Path("words").stat().st_mode & 0o777 == 0o600
    assert run("key", "restore", "words").status == 6
    monkeypatch.setenv("FORMATION_ACCOUNT_KEY", "elsewhere/account.key")
    assert run("key", "restore", "words", "-q").out == account
    assert Keystore(Path("elsewhere/account.key")).public_key() == Keystore(KEY).public_key()


def test_the_passphrase_prompt_does_not_echo(node: FakeNode) -> None:
    """A new passphrase is entered twice, and signing prompts once. --no-input never prompts."""
    with terminal("key", "encrypt") as seen:
        for question in ("New passphrase:", "Repeat passphrase:"):
            seen.see(question)
            seen.type("sesame\n")
        assert seen.status() == 0
        assert "sesame" not in seen.text
    with terminal("account", "rotate") as seen:
        seen.see("Passphrase for")
        seen.type("sesame\n")
        assert seen.status() == 0
        assert "sesame" not in seen.text
    with terminal("value", "put", "a", "1", "--no-input") as seen:
        assert seen.status() == 2


@pytest.mark.parametrize("form", ["words", "plain", "encrypted"])
def test_init_starts_from_a_saved_key(run: Run, form: str) -> None:
    """The copy may be readable by others, as on a USB stick, and an encrypted key stays encrypted."""
    if form == "encrypted":
        Keystore(KEY).set_passphrase("sesame")
    original = KEY.read_text()
    run("key", "backup", "saved") if form == "words" else Path("saved").write_text(original)
    Path("saved").chmod(0o755)
    KEY.parent.rename("destroyed")
    assert [run("init", "--key", "saved").status for _ in range(2)] == [0, 0]
    assert KEY.read_text() == original
    assert Keystore(KEY).is_saved()


def test_a_rotated_key_signs_for_its_own_account_in_a_new_cluster(run: Run, node: FakeNode) -> None:
    run("account", "rotate")
    run("key", "backup", "words")
    key = Keystore(KEY).key()
    KEY.parent.rename("destroyed")
    assert run("init", "--key", "words").status == 0
    assert Keystore(KEY).account_id() == key.account_id


def test_a_recovery_key_works_from_its_words(run: Run, node: FakeNode) -> None:
    run("key", "new", "spare")
    run("key", "backup", "words", "spare")
    assert run("account", "recovery", KEY.parent / "keys/spare.key").status == 0
    Path("typed").write_text(", ".join(Path("words").read_text().split()[2::2]))
    before = Keystore(KEY).public_key()
    assert run("account", "rotate", "--recovery-key", "typed").status == 0
    assert Keystore(KEY).public_key() != before


def test_init_keeps_another_key_and_its_hint_works(run: Run) -> None:
    original, wanted = KEY.read_text(), run("key", "new", "work", "-q").out
    run("key", "backup", "words", "work")
    Path("short").write_text("abandon ability")
    before = sorted(Path().rglob("*"))
    assert [run("init", "--key", name).status for name in ("short", "absent", ".")] == [2, 2, 2]
    refused = run("init", "--key", "words")
    assert (refused.status, sorted(Path().rglob("*"))) == (6, before)
    subprocess.run(["sh", "-c", refused.err.partition("after: ")[2]], check=True)
    assert run("init", "--key", "words").status == 0
    assert run("key", "show", "-q").out == wanted
    assert [path.read_text() for path in KEY.parent.glob("former-*")] == [original]


def test_a_backup_can_be_written_to_a_file_system_without_hard_links(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    def link(*_: object) -> None:
        raise OSError(errno.EPERM, "Operation not permitted")

    monkeypatch.setattr(os, "link", link)
    assert [run("key", "backup", "words").status for _ in range(2)] == [0, 6]
    assert run("key", "restore", "words", "check", "-q").out == run("key", "show", "-q").out


def test_commands_warn_until_the_key_is_saved_and_again_after_a_rotation(run: Run, node: FakeNode) -> None:
    def warned() -> list[bool]:
        results = [run(command) for command in ("init", "status", "doctor")]
        assert [result.status for result in results] == [0, 0, 0]
        assert run("status", "-o", "json").err == ""
        return ["formation key backup" in result.out + result.err for result in results]

    node.answers["doctor"] = []
    Keystore(KEY).saved_path.unlink()
    assert run("key", "backup", KEY).status == 6
    assert all(warned())
    run("key", "backup", "first")
    assert not any(warned())
    assert "formation key backup" in run("account", "rotate").err
    assert all(warned())
    run("key", "backup", "second")
    assert not any(warned())


def test_status_says_how_to_get_a_key_that_was_rotated_elsewhere(
    run: Run, node: FakeNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    run("key", "restore", KEY, "second")
    run("account", "rotate")
    run("key", "backup", "words.txt")
    monkeypatch.setenv("FORMATION_ACCOUNT_KEY", str(KEY.parent / "keys/second.key"))
    move, restore = run("status").err.partition("then here: ")[2].split("&& formation")
    subprocess.run(["sh", "-c", move], check=True)
    assert run(*restore.split()).status == 0
    assert "account key" not in run("status").err
