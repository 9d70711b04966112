"""Machines join real clusters with `cluster invite` and `join`."""

from __future__ import annotations

import json
import os
import subprocess
import tempfile
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import msgspec
import pytest

from formation.cli.demo.local_network import with_free_port
from formation.client.node import Client
from formation.core.crypto.keys import KeyPair
from formation.core.manifest import TrustedCommittee, read_manifest
from formation.core.model.join_token import Member, format_token, parse_token
from tests.e2e.conftest import PROGRAM, wait_for
from tests.e2e.nat_lab import HARD, NatLab, public_ip, why_not

pytestmark = [pytest.mark.processes, pytest.mark.timeout(900)]
NETWORK_KEY = f"/key/swarm/psk/1.0.0/\n/base16/\n{'5a' * 32}\n"
# A port is unbound until its node starts, so it could be chosen twice.
_used_addresses: set[str] = set()


def unused_address() -> str:
    """Return a loopback address outside the ephemeral ports, which any outgoing connection could take."""
    with ExitStack() as stack:
        while (address := with_free_port("/ip4/127.0.0.1/tcp/0", stack)) in _used_addresses:
            pass
    _used_addresses.add(address)
    return address


class Machine:
    """One machine's files and node. Its configuration exists beforehand, to keep the node away from the host's resources."""

    def __init__(self, root: Path, name: str, *, netns: str = "") -> None:
        self.name, self.folder = name, root / name
        self.config, self.manifest = self.folder / "config.toml", self.folder / "network.toml"
        self._command = (*(("ip", "netns", "exec", netns) if netns else ()), "env", f"FORMATION_CONFIG={self.config}", *PROGRAM)
        self._node: subprocess.Popen[bytes] | None = None
        self.folder.mkdir()
        self.config.write_text(
            f'[client]\nhost = "{self.folder}/s"\n\n[node]\n# A comment.\nname = "{name}"\ndata_dir = "{self.folder}/data"\n'
            f'api_socket = "{self.folder}/s"\ncache_dir = "{self.folder}/cache"\nhypervisor = "none"\nmesh = "off"\n'
            'dns_listen = ["none"]\ndns_host = "off"\nlog_level = "debug"\n'
        )
        self.address = ""
        if not netns:
            self.move()

    def move(self) -> None:
        """Listen on another loopback port from the next start on."""
        before, self.address = self.address, unused_address()
        text = self.config.read_text()
        self.config.write_text(text.replace(before, self.address) if before else f'{text}listen = ["{self.address}"]\n')

    def lose_name_server(self) -> None:
        script = 'mount --bind /dev/null /etc/resolv.conf && exec "$@"'
        self._command = ("unshare", "--mount", "sh", "-c", script, "sh", *self._command)

    def set(self, line: str) -> None:
        self.config.write_text(f"{self.config.read_text()}{line}\n")

    def __call__(self, *arguments: str, status: int | None = 0, stdin: str = "") -> subprocess.CompletedProcess[str]:
        command = (*self._command, *arguments)
        done = subprocess.run(command, input=stdin, capture_output=True, text=True, check=False)
        assert status in (None, done.returncode), done.stdout + done.stderr
        return done

    def json(self, *arguments: str) -> Any:
        return json.loads(self(*arguments, "-o", "json").stdout)

    def start(self) -> None:
        with (self.folder / "log").open("ab") as log:
            self._node = subprocess.Popen((*self._command, "node"), stdout=log, stderr=log)
        client = Client(str(self.folder / "s"))
        wait_for(lambda: bool(client.get("/v1/status")), what=f"the start of {self.name}", timeout_s=120)

    def stop(self) -> None:
        if self._node is not None:
            self._node.terminate()
            self._node.wait()

    def invite(self, *flags: str) -> str:
        (token,) = self("cluster", "invite", *flags).stdout.splitlines()
        return token

    def sees(self, name: str) -> bool:
        return any(node["name"] == name for node in self.json("node", "list"))

    def files(self) -> dict[Path, bytes | None]:
        return {path: path.read_bytes() if path.is_file() else None for path in self.folder.rglob("*")}

    def refuses(self, token: str, *flags: str, saying: str) -> None:
        before = self.files()
        done = self("join", token, *flags, status=None)
        assert done.returncode != 0
        assert saying in done.stderr
        assert "Hint:" in done.stderr
        assert token[20:50] not in done.stdout + done.stderr
        assert self.files() == before


class Machines(list[Machine]):
    def __init__(self, root: Path) -> None:
        super().__init__()
        self.root = root

    def new(self, name: str, *, netns: str = "") -> Machine:
        self.append(Machine(self.root, name, netns=netns))
        return self[-1]


@pytest.fixture
def machines() -> Iterator[Machines]:
    # A socket's path must be short.
    with tempfile.TemporaryDirectory(prefix="join-") as root:
        made = Machines(Path(root))
        try:
            yield made
        finally:
            for machine in made:
                machine.stop()


def changed(token: str, **fields: Any) -> str:
    return format_token(msgspec.structs.replace(parse_token(token), **fields))


@pytest.mark.deep("clusters")
def test_a_private_cluster_admits_one_machine_per_token(machines: Machines) -> None:
    a, b, c = map(machines.new, "abc")
    (a.folder / "psk").touch(mode=0o600)
    (a.folder / "psk").write_text(NETWORK_KEY)
    a.set(f'network_key = "{a.folder}/psk"')
    a("init")
    a.start()
    expired, revoked, token = a.invite("--expires", "1s"), a.invite(), a.invite()
    a("cluster", "revoke", revoked)
    wait_for(lambda: a.json("cluster", "invitations")[0]["status"] == "expired", what="the expiry")
    b.refuses(expired, saying="expired")
    b.refuses(revoked, saying="revoked")
    b.refuses(token, "--name", "a", saying="is taken")
    b.refuses(changed(token, network_id=bytes(32)), saying="another cluster")
    b.refuses(changed(token, network_key=bytes(32)), saying="private network key")
    b.refuses(changed(token, members=(Member(KeyPair.generate().public_key, (a.address,)),)), saying="another cluster")
    b.refuses(token, "--data-dir", str(b.config / "below-a-file"), saying="cannot write")

    with ThreadPoolExecutor() as pool:
        raced = list(pool.map(lambda each: each("join", "-", stdin=f'"{token[:70]}\n  {token[70:]}"\n', status=None), (b, c)))
    assert sorted(done.returncode for done in raced) == [0, 4], [done.stderr for done in raced]
    winner, loser = (b, c) if raced[0].returncode == 0 else (c, b)
    assert list(loser.files()) == [loser.config]
    loser.refuses(token, saying="already used")

    # An interruption after the redemption leaves the keys only.
    winner.manifest.unlink()
    winner("join", token, "--trust-inviter")
    assert "# A comment." in winner.config.read_text()
    assert parse_token(token).account is not None
    assert "did:key:" in winner.config.read_text()
    second = a.invite()
    winner.start()
    wait_for(lambda: a.sees(winner.name), what="the new member")
    assert "run the command on a voter (a)" in winner("cluster", "invite", status=4).stderr
    a.set(f'admins = ["{winner.json("account", "show")["account_id"]}"]')
    a.stop()
    winner.stop()
    loser.refuses(second, saying="cannot reach the cluster")
    a.start()
    winner.start()
    wait_for(lambda: winner("cluster", "invite", status=None).returncode == 0, what="a forwarded invitation")

    # A cluster that `init` created and that never ran is replaced; one with data is not.
    loser("init")
    (loser.folder / "data/state").mkdir()
    loser.refuses(second, saying="formation cluster leave")
    (loser.folder / "data/state").rmdir()
    loser("join", second)
    assert read_manifest(loser.manifest).network_id == read_manifest(a.manifest).network_id
    # A running node renames and removes files.
    a.stop()
    winner.stop()
    stored = b"".join(data for machine in machines for data in machine.files().values() if data)
    seed = parse_token(token).seed
    assert not any(secret in stored for secret in (token.encode(), seed, seed.hex().encode()))


@pytest.mark.deep("clusters")
def test_machines_join_after_the_founder_is_gone(machines: Machines) -> None:
    a, b, c, d, misled = map(machines.new, ("a", "b", "c", "d", "misled"))
    a("init")
    a.start()
    b("join", a.invite())
    b.start()
    wait_for(lambda: a.sees("b"), what="the new member")
    b_id = b("cluster", "node-id").stdout.strip()
    a("voter", "replace", "a", f"b={b_id}@{b.address}")
    wait_for(lambda: b.json("voter", "list")["epoch"] == 1, what="the new committee")
    a.stop()
    b.stop()
    b.move()
    b.start()

    token = b.invite()
    c("join", token)
    assert read_manifest(c.manifest).hints.trusted == parse_token(token).trusted is not None
    misled("join", changed(b.invite(), trusted=TrustedCommittee(1, bytes(32))))
    d("init", "--manifest", str(a.manifest))
    d.set(f'bootstrap = ["{b.address}/p2p/{b_id}"]')
    with ThreadPoolExecutor() as pool:
        list(pool.map(Machine.start, (c, d, misled)))
    wait_for(lambda: b.sees("c"), what="the invited member")
    wait_for(lambda: d.sees("c"), what="the follower's state")
    wait_for(lambda: "is not the trusted one" in (misled.folder / "log").read_text(), what="the refusal of another history")
    assert misled.json("voter", "list")["epoch"] == 0

    # Without any configured address, a member finds the cluster in its address book.
    c.stop()
    lines = c.config.read_text().splitlines(keepends=True)
    c.config.write_text("".join(line for line in lines if "bootstrap = " not in line))
    c.move()
    c.start()
    wait_for(lambda: c.json("voter", "list")["seats"][0]["online"], what="the restarted member's connection")


@pytest.mark.skipif(bool(reason := why_not()), reason=reason or "namespaces work")
def test_a_machine_behind_nat_joins_with_default_addresses(machines: Machines) -> None:
    with NatLab() as lab:
        public, home = machines.new("public", netns=lab.public(1)), machines.new("home", netns=lab.site(1, HARD))
        public("init")
        public.start()
        token = public.invite()
        assert parse_token(token).members[0].addresses == (f"/ip4/{public_ip(1)}/tcp/4700",)
        assert public_ip(1) in public.manifest.read_text()
        home("join", token)
        home.start()
        wait_for(lambda: public.sees("home"), what="the new member")


@pytest.mark.skipif(os.geteuid() != 0, reason="a mount namespace needs root")
def test_a_machine_without_a_name_server_joins(machines: Machines) -> None:
    """libp2p has a module that cannot be imported there."""
    a, b = map(machines.new, "ab")
    b.lose_name_server()
    a("init")
    a.start()
    b("join", a.invite())
    b.start()
    wait_for(lambda: a.sees("b"), what="the new member")


@pytest.mark.deep("clusters")
def test_only_a_same_owner_token_brings_the_account_key(machines: Machines) -> None:
    first, own, friend, late = map(machines.new, ("first", "own", "friend", "late"))
    first("init")
    first.start()
    outdated = first.invite("--same-owner")
    first("account", "rotate")
    late.refuses(outdated, saying="key has changed")
    first("key", "backup", str(first.folder / "words"))
    token = first.invite("--same-owner")
    first.stop()
    first.start()

    friend("join", first.invite())
    assert friend.json("key", "show")["account_id"] != first.json("key", "show")["account_id"]
    friend.refuses(token, saying="already has another account key")
    own("join", token)
    late.refuses(token, saying="already used")
    own.start()
    wait_for(lambda: first.sees("own"), what="the new node")
    own("join", token)
    own("value", "put", "colour", "blue")
    assert first("value", "get", "colour").stdout.strip() == "blue"
    assert "key backup" not in own("status").stderr
