"""Common user mistakes. Each gives one error, one hint, the right exit status and no traceback.

docs/reference/errors.md is generated from this table.
"""

from __future__ import annotations

import json
import os
from pathlib import Path
from typing import Protocol

import pytest

from formation.core.crypto.keys import KeyPair
from formation.core.errors import ConflictError, DeniedError, QuorumError
from tests.docs.reference import REWRITE, errors_page
from tests.e2e.test_mistakes import FORMFILES
from tests.unit.cli.fake_node import FakeNode

_PAGE = Path(__file__).parents[3] / "docs/reference/errors.md"


class _Result(Protocol):
    status: int
    out: str
    err: str


class _Run(Protocol):
    def __call__(self, *arguments: str) -> _Result: ...


# (cause, arguments, exit status, part of the error, part of the hint)
_MISTAKES: list[tuple[str, str, int, str, str]] = [
    ("unknown command", "creat", 2, "no such command 'creat'. Did you mean 'create'", "formation help --all"),
    ("unknown subcommand", "vm lost", 2, "no such command 'lost'", "formation vm --help"),
    ("unknown option", "ps --colour always", 2, "no such option: --colour", "formation ps --help"),
    ("option before the command", "--config a.toml ps", 2, "no such option: --config", "after the command"),
    ("unknown column", "ps --columns colour", 2, "unknown column 'colour'", "name, phase"),
    ("unknown log level", "node log-level loud", 2, "'loud' is not one of debug", "log-level --help"),
    ("missing passphrase", "key encrypt", 2, "no passphrase was given", "--passphrase-file"),
    ("incomplete recovery phrase", "key restore plain other", 2, "24 words, but this one has 0", "key backup"),
    ("key backup to stdout", "key backup -", 2, "never written to stdout", "words.txt"),
    ("API path without a leading slash", "api GET v1/vms", 2, "does not begin with /", "/v1/status"),
    ("missing argument", "vm create", 2, "missing argument 'IMAGE'", "formation vm create --help"),
    ("missing option value", "create hello web --cpus", 2, "--cpus", "formation create --help"),
    (
        "CPU count is not a number",
        "create hello web --cpus two",
        2,
        "'--cpus' / '-c': 'two' is not a whole number",
        "formation create --help",
    ),
    ("zero vCPUs", "create hello web --cpus 0", 2, "--cpus: 0 is not between 1 and 128", "give 1 to 128"),
    ("size without a unit", "create hello web --memory 512", 2, "--memory: '512' is not a size with a unit", "512MiB"),
    ("invalid size", "create hello web --disk huge", 2, "--disk: 'huge'", "2GiB"),
    ("too little memory", "create hello web --memory 1MiB", 2, "--memory: 1MiB is not between", "128"),
    ("fractional disk size", "create hello web --disk 1500MiB", 2, "not a whole number of GiB", "2GiB"),
    ("invalid port mapping", "create hello web --publish web:80", 2, "--publish: 'web:80' is not a port map", "8080:80"),
    ("port too high", "create hello web --publish 8080:70000", 2, "ports range from 1 to 65535", "HOST:GUEST"),
    ("port zero", "create hello web -p 0", 2, "ports range from 1 to 65535", "8080:80"),
    ("duplicate guest port", "create hello web -p 80:80/udp -p 81:80/udp", 2, "duplicate guest port", "once"),
    ("conflicting publish options", "create hello web -p 80 --no-publish", 2, "exclude each other", "use only one of them"),
    ("variable without a value", "create hello web --env GREETING", 2, "--env: 'GREETING' is not NAME=value", "GREETING=hello"),
    ("missing env file", "create hello web --env-file no.env", 2, "cannot read no.env", "NAME=value"),
    ("upper-case name", "create hello Web", 2, "NAME: 'Web' is not a valid name", "a-z, 0-9"),
    ("name too long", "create hello " + "x" * 64, 2, "not a valid name", "1 to 63"),
    ("timeout without a unit", "create hello web --timeout 90", 2, "--timeout: '90'", "90s"),
    ("unknown image", "create nope", 5, "no image matches 'nope'", "formation image list"),
    ("unknown VM", "vm show nope", 5, "no vm matches 'nope'", "formation vm list"),
    ("slash in a VM name", "vm show a/b", 2, "'a/b' is neither a name nor an id", "formation vm list"),
    ("ambiguous prefix", "vm show aaaa", 6, "it matches 2 vms", "full id"),
    ("unknown output format", "ps -o xml", 2, "'xml' is not one of table, wide, json", "formation ps --help"),
    ("unknown topic", "events --topic disks", 2, "topic: unknown value 'disks'", "one of: node, account"),
    ("negative event position", "events --since -3", 2, "since: '-3' is not a cursor, duration or time", "10m"),
    ("unknown shell", "completion tcsh", 2, "tcsh", "formation completion --help"),
    ("missing build directory", "image build nowhere", 2, "nowhere is not a directory", "formation image build DIRECTORY"),
    ("missing Formfile", "image build .", 5, "no Formfile at Formfile", "Formfile"),
    ("invalid image name", "image build with --name A_B", 2, "--name: 'A_B'", "a-z"),
    ("too many log lines", "logs web -n 99999999", 2, "--lines: 99999999", "-n 200"),
    ("console without a terminal", "vm console web", 2, "a console needs a terminal", "logs -f"),
    ("top without a terminal", "top", 2, "top needs a terminal", "-o json"),
    ("invalid host address", "ps --host ftp://x", 2, "'ftp://x' is not an address", "https://HOST:PORT"),
    ("plain HTTP host", "ps --host http://127.0.0.1", 2, "not an address", "https://HOST:PORT"),
    ("missing socket", "ps --host no.sock", 3, "there is no socket at no.sock", "formation node"),
    ("socket path is a regular file", "ps --host plain", 3, "connection refused at plain", "formation node"),
    ("missing configuration file", "ps --config no.toml", 2, "configuration file no.toml does not exist", "formation init"),
    ("malformed configuration file", "ps --config broken.toml", 2, "broken.toml: invalid TOML", "--print-config"),
    ("misspelt setting", "ps --config misspelt.toml", 2, "unknown setting client.hots", "client.host"),
    ("key already exists", "key new", 6, "already exists", "never overwritten"),
    ("invalid key name", "key new Bad_Name", 2, "NAME: 'Bad_Name'", "a-z"),
    ("unknown key", "key show work", 5, "work.key does not exist", "formation init"),
    ("missing manifest", "init --manifest no.toml", 5, "no manifest at no.toml", "member"),
    ("malformed manifest", "init --manifest broken.toml", 2, "broken.toml: invalid TOML", ""),
    ("both a manifest and a cluster name", "init --manifest a --network b", 2, "exclude each other", "names its cluster"),
    ("listen address is not a multiaddr", "init --listen 0.0.0.0:4700", 2, "--listen: '0.0.0.0:4700'", "/ip4/"),
]


def _check(result: _Result, status: int, error: str, hint: str) -> None:
    assert result.status == status, result.err
    assert "Traceback" not in result.err
    assert result.err.count("Error: ") == 1
    assert error in result.err.partition("Error: ")[2].partition("\n")[0]
    assert result.err.count("Hint: ") == 1
    assert hint in result.err.partition("Hint: ")[2]
    assert result.out == ""


@pytest.fixture
def surroundings(home: Path, node: FakeNode) -> None:
    node.add_vm("web", letter="a", owner=KeyPair(b"\x01" * 32).account_id)
    other = node.add_vm("db", letter="b")
    node.vms["vm-" + "a" * 15 + "b"] = other | {"vm_id": "vm-" + "a" * 15 + "b"}
    (home / "plain").write_text("")
    (home / "broken.toml").write_text("[client\n")
    (home / "misspelt.toml").write_text('[client]\nhots = "x"\n')
    for directory in ("with", "other"):
        (home / directory).mkdir()
        (home / directory / "Formfile").write_text("NAME web\nFROM busybox\n")


@pytest.mark.usefixtures("surroundings")
@pytest.mark.parametrize(("arguments", "status", "error", "hint"), [m[1:] for m in _MISTAKES], ids=[m[0] for m in _MISTAKES])
def test_a_mistake_gives_one_error_and_one_hint(run: _Run, arguments: str, status: int, error: str, hint: str) -> None:
    _check(run(*arguments.split()), status, error, hint)


@pytest.mark.usefixtures("surroundings")
@pytest.mark.slow
def test_the_errors_page_is_current(run: _Run, home: Path, node: FakeNode) -> None:
    key = home / "config" / "formation" / "account.key"
    rows = [(what, arguments, *_told(run(*arguments.split()), home)) for what, arguments, *_ in _MISTAKES]
    key.chmod(0o644)
    rows.append(("key readable by other users", "create hello", *_told(run("create", "hello"), home)))
    key.unlink()
    rows.append(("missing account key", "create hello", *_told(run("create", "hello"), home)))
    node.stop()
    node.socket_path.unlink(missing_ok=True)
    rows.append(("node not running", "status", *_told(run("status"), home, node.socket_path)))
    page = errors_page(rows, [_mistake_in_formfile(run, home, what, text) for what, (text, _) in FORMFILES.items()])
    if os.environ.get("FORMATION_REWRITE_DOCS"):
        _PAGE.write_text(page)
    assert _PAGE.read_text() == page, f"regenerate it: {REWRITE}"


def _mistake_in_formfile(run: _Run, home: Path, what: str, text: str) -> tuple[str, str, str]:
    (home / "with" / "Formfile").write_bytes(text.encode("latin-1"))
    line = run("image", "build", "with", "--check").out.splitlines()[0]
    message, _, hint = line.removeprefix("with/").removesuffix(")").partition(" (")
    return what, message, hint


def _told(result: _Result, home: Path, socket: Path | None = None) -> tuple[str, str, int]:
    """Return the error, hint and exit status, with temporary paths replaced by the standard ones."""
    text = result.err.replace(str(home / "config"), "~/.config").replace(str(home), "~")
    text = text.replace(str(socket), "/run/formation/node.sock") if socket else text
    error, _, hint = text.partition("Error: ")[2].partition("\nHint: ")
    return " ".join(error.split()), " ".join(hint.split()), result.status


def test_without_a_node_the_hint_says_how_to_start_one(run: _Run, home: Path) -> None:
    _check(run("status"), 3, "no node is running: there is no socket at", "formation node")


def test_a_missing_account_key_fails_before_anything_is_sent(run: _Run, home: Path, node: FakeNode) -> None:
    (home / "config" / "formation" / "account.key").unlink()
    _check(run("create", "hello"), 5, "account.key does not exist", "formation init")
    assert node.intents == []


def test_a_key_readable_by_others_is_rejected(run: _Run, home: Path, node: FakeNode) -> None:
    (home / "config" / "formation" / "account.key").chmod(0o644)
    _check(run("create", "hello"), 2, "can be read by other users (mode 0644)", "chmod 600")


def test_an_invalid_key_file_is_rejected(run: _Run, home: Path, node: FakeNode) -> None:
    (home / "config" / "formation" / "account.key").write_text("-----BEGIN\n")
    _check(run("vm", "create", "hello"), 2, "is not a Formation key file", "first line")


def test_a_nodes_error_keeps_its_text_and_exit_status(run: _Run, node: FakeNode) -> None:
    for error, status in (
        (DeniedError("not yours", hint="ask the owner"), 4),
        (ConflictError("a VM named 'web' exists already", hint="choose another name"), 6),
        (QuorumError("only 2 of 4 voters are online", hint="formation status"), 7),
    ):
        node.refuse = error
        _check(run("create", "hello", "web"), status, error.message, error.hint)


def test_a_build_error_from_the_node_keeps_its_line_and_column(
    run: _Run, home: Path, node: FakeNode, surroundings: None
) -> None:
    from formation.core.errors import UsageError

    node.build_error = UsageError("Formfile:3:1: the command ended with status 1", hint="RUN --network")
    result = run("image", "build", "with", "-q")
    _check(result, 2, "Formfile:3:1: the command ended with status 1", "RUN --network")


@pytest.mark.parametrize("flags", [["-o", "json"], ["--json"], ["--output=jsonl"], ["-ojson"]])
def test_json_mode_prints_errors_as_json_on_stderr(run: _Run, node: FakeNode, flags: list[str]) -> None:
    result = run("vm", "show", "nope", *flags)
    assert json.loads(result.err) == {
        "error": {"code": "not_found", "message": "no vm matches 'nope'", "hint": "formation vm list"}
    }
    assert (result.status, result.out) == (5, "")


def test_debug_adds_the_traceback(run: _Run, node: FakeNode) -> None:
    result = run("vm", "show", "nope", "--debug")
    assert "Traceback" in result.err
    assert result.err.rstrip().endswith("Hint: formation vm list")
