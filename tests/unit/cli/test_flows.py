"""Complete commands against the fake node, including failures partway through."""

from __future__ import annotations

import io
import json
import os
import re
import signal
import threading
from base64 import urlsafe_b64decode
from pathlib import Path
from typing import Protocol

import pytest

from formation.cli.actions.progress import Progress
from formation.cli.framework.output import Printer, ProgressForm
from formation.client.node import Client
from formation.core.errors import UnavailableError
from formation.core.event import VmRequested, parse_event
from formation.core.health import HealthCheck
from formation.core.intent import parse_intent
from formation.core.share import ShareSpec
from formation.core.spec import VolumeSpec
from tests.unit.cli.fake_node import FakeNode


class _Result(Protocol):
    status: int
    out: str
    err: str


class _Run(Protocol):
    def __call__(self, *arguments: str) -> _Result: ...


def _requested(node: FakeNode) -> VmRequested:
    intent = parse_intent(node.intents[-1]).intent
    event = parse_event(intent.verb, intent.body)
    assert isinstance(event, VmRequested)
    return event


def test_create_flags_become_the_request(run: _Run, node: FakeNode, home: Path) -> None:
    """--env takes precedence over --env-file."""
    (home / "app.env").write_text("# settings\nA=1\nB=from file\n\n")
    line = "create hello web -c 2 -m 1GiB -d 3GiB -p 8080:80 -p 53:53/udp -e B=flag=x --env-file app.env"
    assert run(*line.split()).status == 0
    request = _requested(node)
    assert (request.name, request.vcpus, request.memory_mib, request.disk_gib) == ("web", 2, 1024, 3)
    assert [(p.guest_port, p.transport, p.host_port) for p in request.publish] == [(80, "tcp", 8080), (53, "udp", 53)]
    assert request.env == {"A": "1", "B": "flag=x"}


def test_exposed_tcp_ports_are_published(run: _Run, node: FakeNode) -> None:
    """Without --publish, each exposed TCP port gets a free host port. --no-publish publishes none."""
    run("create", "hello", "web")
    assert [(p.guest_port, p.transport, p.host_port) for p in _requested(node).publish] == [(80, "tcp", 0)]
    run("create", "hello", "web2", "--no-publish")
    assert _requested(node).publish == ()


def test_health_and_volume_flags_become_the_request(run: _Run, node: FakeNode) -> None:
    """The image's health check is the default. Flags can change only its timing, replace it or disable it."""
    node.images[0]["health"] = {"port": 80, "path": "/"}
    run(
        "create",
        "hello",
        "--health-interval",
        "10s",
        "--volume",
        "data=10GiB",
        "--volume",
        "www=1GiB:/www:ro",
        "--share",
        "media",
    )
    request = _requested(node)
    assert request.health == HealthCheck(port=80, path="/", interval_s=10)
    assert request.volumes == (
        VolumeSpec(name="data", size_gib=10, path="/mnt/data"),
        VolumeSpec(name="www", size_gib=1, path="/www", is_read_only=True),
    )
    assert request.shares == (ShareSpec(name="media", path="/mnt/media"),)
    run("create", "hello", "--health", "pg_isready -q", "--health-retries", "5")
    assert _requested(node).health == HealthCheck(command=("sh", "-c", "pg_isready -q"), retries=5)
    run("create", "hello", "--health", "none")
    assert _requested(node).health is None


@pytest.mark.parametrize(
    ("flags", "text"),
    [
        ("--health tcp:x", "--health: 'tcp:x' is not a valid health check"),
        ("--health none --health-retries 2", "--health none disables the health check"),
        ("--health-timeout 2", "--health-timeout: '2' is not a duration with a unit"),
        ("--health-retries 2", "the image defines no health check"),
        ("--volume :/data", "--volume: ':/data' is not a volume"),
        ("--volume data=1GiB:/x:rw", "--volume: 'data=1GiB:/x:rw' is not a volume"),
        ("--volume data=1GiB:/proc", "volume data: /proc is reserved for the guest's system"),
        ("--volume a=1GiB:/x --volume b=1GiB:/x", "volumes: duplicate path"),
        ("--share media:/x:yes", "--share: 'media:/x:yes' is not a share"),
        ("--share media:/dev/x", "share media: /dev/x is reserved for the guest's system"),
        ("--share a:/x --volume b=1GiB:/x/y", "a share would hide the volume at /x/y"),
    ],
)
def test_invalid_health_volume_and_share_flags_are_rejected(flags: str, text: str, run: _Run, node: FakeNode) -> None:
    result = run("create", "hello", *flags.split())
    assert (result.status, node.intents) == (2, [])
    assert text in result.err


def test_json_output_is_the_vm_with_its_steps(run: _Run, node: FakeNode) -> None:
    result = run("create", "hello", "web", "-o", "json")
    shown = json.loads(result.out)
    assert shown["phase"] == "running"
    assert [step["step"] for step in shown["steps"]][:2] == ["accepted", "vm.scheduled"]
    assert all(isinstance(step["elapsed_ms"], int) for step in shown["steps"])


def test_a_broken_event_stream_resumes(run: _Run, node: FakeNode) -> None:
    """No step is lost or repeated."""
    node.break_streams = 3
    result = run("create", "hello", "web", "-o", "json")
    assert result.status == 0, result.err
    names = [step["step"] for step in json.loads(result.out)["steps"]]
    assert names == ["accepted", "vm.scheduled", "image.ready", "net.leased", "vm.created", "vm.booted", "vm.ready"]


def test_the_same_intent_is_resent_after_the_node_restarts(run: _Run, node: FakeNode) -> None:
    """The first response is lost, and only one VM is created."""

    def away_for_a_moment() -> None:
        node.stop()
        threading.Timer(0.5, node.start).start()

    take = node.take_intent

    def taken_then_away(raw: bytes) -> dict[str, object]:
        if not node.intents:
            take(raw)
            away_for_a_moment()
            raise ConnectionResetError
        return take(raw)

    node.take_intent = taken_then_away  # type: ignore[method-assign]
    result = run("create", "hello", "web")
    assert result.status == 0, result.err
    assert len(set(node.intents)) == 1
    assert [vm["spec"]["name"] for vm in node.vms.values()] == ["web"]


def test_an_interrupt_reports_that_the_request_continues(run: _Run, node: FakeNode) -> None:
    node.outcome = "silent"

    def interrupt_when_accepted() -> None:
        with node.changed:
            node.changed.wait_for(lambda: bool(node.intents), timeout=10)
        os.kill(os.getpid(), signal.SIGINT)

    threading.Thread(target=interrupt_when_accepted, daemon=True).start()
    result = run("create", "hello", "web")
    assert result.status == 130
    assert "Error: interrupted; the request for web continues in the cluster" in result.err
    assert "Hint: formation vm show web" in result.err


def test_init_joins_a_cluster_but_does_not_switch_to_another(run: _Run, home: Path) -> None:
    from formation.core.crypto.keys import KeyPair
    from formation.core.manifest import found_network, read_manifest

    for name, seed in (("friends", b"\x05"), ("foes", b"\x06")):
        voters = [("n1", KeyPair(seed * 32), ["/ip4/192.0.2.1/tcp/4700"])]
        (home / f"{name}.toml").write_text(found_network(name, voters=voters, founded_ms=1).to_toml())
    assert run("init", "--manifest", "friends.toml", "--name", "attic").status == 0
    assert read_manifest(home / "config" / "formation" / "network.toml").name == "friends"
    assert (home / "config" / "formation" / "config.toml").stat().st_mode & 0o777 == 0o600
    refused = run("init", "--manifest", "foes.toml")
    assert refused.status == 6
    assert "already belongs to cluster 'friends'" in refused.err


def test_init_creates_the_named_configuration_file(run: _Run, home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A flag or a variable names the file. All other commands require it to exist."""
    assert run("init", "--config", "flag.toml").status == 0
    monkeypatch.setenv("FORMATION_CONFIG", str(home / "variable.toml"))
    assert run("key", "show").status == 2
    assert run("init").status == 0
    assert run("key", "show").status == 0
    assert (home / "flag.toml").exists()


def test_init_completes_a_draft_with_one_voter(run: _Run, home: Path) -> None:
    """A draft with more voters is only for the demo."""
    from formation.core.manifest import read_manifest

    voter = '[[voter]]\nname = "n{0}"\naddresses = ["/ip4/127.0.0.1/tcp/470{0}"]\n'
    (home / "one.toml").write_text('format = 1\nname = "solo"\n' + voter.format(1))
    (home / "four.toml").write_text('format = 1\nname = "four"\n' + "".join(voter.format(i) for i in range(1, 5)))
    refused = run("init", "--manifest", "four.toml")
    assert (refused.status, "drafts are only for formation demo" in refused.err) == (2, True)
    assert not (home / "config" / "formation" / "config.toml").exists()
    assert run("init", "--manifest", "one.toml").status == 0
    manifest = read_manifest(home / "config" / "formation" / "network.toml")
    assert (manifest.name, manifest.voters[0].name) == ("solo", "n1")


def test_new_key_is_private(run: _Run, home: Path) -> None:
    """An additional key is stored with mode 0600 and is listed."""
    result = run("key", "new", "work", "-q")
    path = home / "config" / "formation" / "keys" / "work.key"
    assert path.stat().st_mode & 0o777 == 0o600
    assert result.out.strip() in run("key", "list", "-q").out.split()
    path.chmod(0o644)
    assert "can be read by other users" in run("key", "list").out


def test_a_build_uploads_only_copied_files_that_the_node_lacks(run: _Run, home: Path, node: FakeNode) -> None:
    context = home / "web"
    (context / "www").mkdir(parents=True)
    (context / "www" / "index.html").write_text("hello" * 1000)
    (context / "www" / "big.log").write_text("no")
    (context / "www" / "link").symlink_to("index.html")
    (context / "secret.txt").write_text("not copied")
    (context / "Formfile").write_text("NAME web\nFROM busybox\nCOPY www /www\n")
    (context / ".formignore").write_text("# logs\n*.log\n")
    result = run("image", "build", "web", "--name", "web")
    assert result.status == 0, result.err
    query, files = node.builds[0]
    assert query["name"] == "web"
    assert files == {
        "Formfile": b"NAME web\nFROM busybox\nCOPY www /www\n",
        "www/index.html": b"hello" * 1000,
        "www/link": b"index.html",
    }
    (context / "www" / "new.html").write_text("new")
    (context / "www" / "big.html").write_bytes(b"x" * (1 << 20))
    assert run("image", "build", "web").err.startswith("  sent 1MiB of 1MiB\n")
    assert node.builds[1][1]["www/index.html"] == b"hello" * 1000
    assert len(node.uploads[1]) == 3 + (1 << 20) + 2 * 40


def test_a_broken_upload_is_retried(run: _Run, home: Path, node: FakeNode, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each attempt first asks which files are still missing."""
    monkeypatch.setattr("formation.client.images.upload._PAUSE_S", 0.0)
    (home / "Formfile").write_text("NAME web\nFROM busybox\n")
    take, failures = node.take_files, [ConnectionResetError(), ConnectionResetError()]

    def break_off(body: bytes) -> None:
        if failures:
            raise failures.pop()
        take(body)

    node.take_files = break_off  # type: ignore[method-assign]
    result = run("image", "build", ".")
    assert result.status == 0, result.err
    assert len(node.uploads) == 3


def test_a_malformed_response_means_an_unavailable_node(node: FakeNode) -> None:
    client = Client(str(node.socket_path))
    with pytest.raises(UnavailableError, match="does not speak"):
        client.rows("/v1/status", "vms")


def test_control_sequences_are_escaped_in_tables(run: _Run, node: FakeNode) -> None:
    """Text from a peer must not control the terminal."""
    node.add_vm("web", reason="\x1b[2J\x07gone")
    out = run("ps").out
    assert "\x1b" not in out
    assert "\ufffd[2J\ufffdgone" in out


def test_control_characters_are_escaped_in_json_and_yaml(run: _Run, node: FakeNode) -> None:
    """JSON allows raw C1 controls and bidirectional overrides, but people also read it in terminals."""
    reason = "\x9b2J \u202egnp.exe"
    node.add_vm("web", reason=reason)
    for form in ("json", "jsonl", "yaml"):
        out = run("ps", "-o", form).out
        assert "\x9b" not in out
        assert "\u202e" not in out
        assert r"\u009b2J \u202egnp.exe" in out
    assert json.loads(run("ps", "-o", "json").out)[0]["reason"] == reason


def test_colour_follows_the_flag_and_the_environment(run: _Run, node: FakeNode, monkeypatch: pytest.MonkeyPatch) -> None:
    """NO_COLOR takes precedence over FORCE_COLOR. By default a pipe gets no colour."""
    node.add_vm("web")
    assert "\x1b[32mrunning\x1b[0m" in run("ps", "--color", "always").out
    assert "\x1b" not in run("ps").out
    monkeypatch.setenv("FORCE_COLOR", "1")
    assert "\x1b" in run("ps").out
    monkeypatch.setenv("NO_COLOR", "1")
    assert "\x1b" not in run("ps").out


def test_vm_and_image_names_are_completed(run: _Run, node: FakeNode) -> None:
    """Without a node, completion silently offers nothing."""
    from formation.cli.framework.completion import complete_images, complete_vms

    node.add_vm("web")
    assert complete_vms("w") == ["web"]
    assert complete_images("") == ["hello"]
    node.stop()
    assert complete_vms("") == []


@pytest.mark.parametrize("line", ["", "vm", "image", "key", "create", "ps", "events", "node", "demo", "init", "top", "status"])
def test_help_has_examples_and_needs_no_node(run: _Run, line: str) -> None:
    result = run(*line.split(), "--help")
    assert (result.status, result.err) == (0, "")
    assert result.out.startswith("Usage: formation")
    if line not in ("", "vm", "image", "key"):
        assert "Examples:" in result.out


def test_status_waits_for_a_node_that_is_starting(run: _Run, node: FakeNode) -> None:
    """A script can run this directly after `formation node &`."""
    node.stop()
    starting = threading.Timer(0.3, node.start)
    starting.start()
    result = run("status", "--wait", "30s", "-q")
    starting.join()
    assert (result.status, result.err) == (0, "")


def test_status_waits_for_a_quorum(run: _Run, node: FakeNode) -> None:
    """A node without a quorum cannot accept intents. The error counts the online voters."""
    node.has_quorum = False
    result = run("status", "--wait", "1ms")
    assert result.status == 7
    assert "no quorum after 1ms: 3 of 4 voters online, 3 needed" in result.err


def test_logs_sends_the_owners_permit(run: _Run, node: FakeNode, home: Path) -> None:
    """The node forwards the permit to the VM's holder. Without an account key, the request is sent without a permit."""
    vm = node.add_vm("web")
    assert run("logs", "web").out == "hello from the guest\n"
    permit = parse_intent(urlsafe_b64decode(node.permits[0])).intent
    assert (permit.verb, permit.object_id, permit.body) == ("vm.attach", vm["vm_id"], b"\xa0")
    (home / "config" / "formation" / "account.key").unlink()
    assert run("logs", "web").status == 0
    assert node.permits[1] == ""


def test_progress_uses_the_requested_format(run: _Run, node: FakeNode) -> None:
    """With `--progress json`, all of stderr is JSON, including hints and traced requests."""
    told = [json.loads(line) for line in run("create", "hello", "web", "--progress", "json", "--verbose").err.splitlines()]
    assert [(each["step"], each["ok"]) for each in told if "step" in each][-1] == ("guest is ready", True)
    assert any("POST /v1/intents" in each.get("remark", "") for each in told)
    forms: tuple[ProgressForm, ...] = ("tty", "plain", "auto")
    for form in forms:
        stream = io.StringIO()
        Progress(Printer(progress=form), stream=stream).tick("it", 0.0)
        assert ("waiting for it" in stream.getvalue()) == (form == "tty")


def test_verbose_traces_requests_except_where_v_means_volume(run: _Run, node: FakeNode) -> None:
    assert "GET" not in run("create", "hello", "web", "-v", "data=1GiB").err
    assert _requested(node).volumes[0].name == "data"
    told = run("ps", "-v", "-q")
    assert "* GET /v1/vms: 200 after" in told.err
    assert told.out == run("ps", "-q").out


def test_no_trunc_shows_full_values_in_the_same_columns(run: _Run, node: FakeNode) -> None:
    name = "w" * 60
    assert run("create", "hello", name).status == 0
    cut, whole = run("ps").out, run("ps", "--no-trunc").out
    assert (name in cut, name in whole) == (False, True)
    assert cut.splitlines()[0].split() == whole.splitlines()[0].split()


@pytest.mark.parametrize(
    ("data", "needs_yes"),
    [({}, False), ({"volumes": [{"name": "data"}]}, True), ({"snapshots": [{"name": "before"}]}, True)],
    ids=["nothing", "volumes", "snapshots"],
)
def test_deleting_a_standby_replica_with_data_needs_yes(
    data: dict[str, object], needs_yes: bool, run: _Run, node: FakeNode
) -> None:
    """Without a terminal, and while a member is too old to retain disks, only a replica that has none is deleted."""
    node.add_vm("web-2", phase="standby", placement=None)["spec"] |= {"replica": 2, **data}
    result = run("vm", "delete", "web-2")
    assert (result.status, bool(node.vms)) == ((6, True) if needs_yes else (0, False))
    if needs_yes:
        assert "--yes" in result.err
        assert run("vm", "delete", "web-2", "--yes").status == 0
        assert not node.vms


@pytest.mark.parametrize(
    ("phase", "flags", "retains"), [("stopped", (), True), ("stopped", ("--yes",), False), ("running", (), None)]
)
def test_a_script_that_does_not_confirm_loses_no_disks(phase, flags, retains, run, node, monkeypatch) -> None:
    nodes = [each | {"version": "0.3.0"} for each in node.nodes()]
    monkeypatch.setattr(node, "nodes", lambda: nodes)
    node.add_vm("db", phase=phase)
    assert run("vm", "delete", "db", *flags).status == (6 if retains is None else 0)
    events = [parse_event(each.intent.verb, each.intent.body) for each in map(parse_intent, node.intents)]
    assert [bool(event.retains_disks) for event in events] == ([] if retains is None else [retains])


@pytest.mark.parametrize(
    ("changes", "when_cut_off"),
    [
        ({}, "shuts down"),
        ({"when_cut_off": "run"}, "keeps running"),
        ({"scaling": {"service": "web"}}, "keeps running"),
        ({"scaling": {"service": "web"}, "volumes": [{"name": "data", "path": "/data"}]}, "shuts down"),
        ({"field_of_a_newer_node": 1}, "shuts down"),
    ],
)
def test_show_resolves_the_default_failover_policy(
    changes: dict[str, object], when_cut_off: str, run: _Run, node: FakeNode
) -> None:
    """By default only a replica without volumes keeps running when it is cut off."""
    node.add_vm("web")["spec"] |= {"failover_s": 300, **changes}
    assert f"it {when_cut_off} when cut off" in run("vm", "show", "web").out


@pytest.mark.parametrize(("before", "after"), [(None, "on"), ("# Mine.\n", "on"), ('[node]\nmdns = "off"\n', "off")])
def test_init_turns_mdns_on_for_a_new_node_only(run: _Run, home: Path, before: str | None, after: str) -> None:
    from formation.core.config import load_file

    config = home / "own.toml"
    if before is not None:
        config.write_text(before)
    assert run("init", "--config", "own.toml").status == 0
    assert load_file(config)["node.mdns"] == after
    without_copy = re.sub(r"(?m)^# Formation restores the versioned lines .*\nsince-[\w-]+ = \{\}\n", "", config.read_text())
    assert without_copy.startswith(before or "")
    config.write_text("")
    assert run("init", "--config", "own.toml").status == 0
    assert config.read_text() == ""


@pytest.mark.parametrize(("address", "setting"), [("192.168.1.11", "lan"), ("100.127.0.1", "lan"), ("100.128.0.1", "auto")])
def test_init_opens_ports_to_the_internet_only_on_a_server(run: _Run, home: Path, monkeypatch, address, setting) -> None:
    from formation.core.config import load_file

    monkeypatch.setattr("formation.core.linux.private_ranges.own_addresses", lambda: (address,))
    assert run("init", "--config", "own.toml").status == 0
    assert load_file(home / "own.toml").items() >= {"node.public_address": setting, "node.route_ports": "on"}.items()
