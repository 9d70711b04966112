"""Two readers follow the guide, with real nodes and guests. Run pytest with `-s` to see what they type and read."""

from __future__ import annotations

import shlex
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.e2e.docker.engine import debian_docker, running_engine
from tests.e2e.guide.outside import Outside
from tests.e2e.guide.reader import Reader, reading
from tests.e2e.homes.internet import LAN, Device
from tests.e2e.homes.visitor import Visitor
from tests.e2e.nat_lab import why_not
from tests.unit.pack.container_images import NEEDS_REGISTRY

pytestmark = [
    pytest.mark.deep("guide"),
    pytest.mark.vm,
    pytest.mark.processes,
    pytest.mark.slow,
    pytest.mark.timeout(2400),
    pytest.mark.skipif(bool(reason := why_not()), reason=reason or "namespaces work"),
    pytest.mark.skipif(not shutil.which("pebble"), reason="no pebble: ./bootstrap setup"),
    NEEDS_REGISTRY,
]
URL = "http://127.0.0.1:8080/"
VMS = ("guestbook-db", "guestbook-web")


@pytest.fixture
def reader(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Iterator[Reader]:
    with reading(monkeypatch, tmp_path) as reader:
        yield reader


@pytest.fixture
def outside(reader: Reader, monkeypatch: pytest.MonkeyPatch) -> Outside:
    outside = Outside(reader.stack, reader.internet, reader.folder / "outside")
    reader.add_record = outside.add_record
    monkeypatch.setenv("SSL_CERT_FILE", str(outside.certificate))
    monkeypatch.setenv("REQUESTS_CA_BUNDLE", str(outside.certificate))
    reader.boot("visitor", reader.internet.home("203.0.113.200").add(f"{LAN}.50"))
    reader.machines["visitor"].type([f"export CURL_CA_BUNDLE={outside.root}"])
    return outside


def sign(reader: Reader, name: str, line: str) -> None:
    assert f"<li>{line}</li>" in reader.run(name, f"curl -sL -d 'line={line}' {URL}")


def await_app_on_the_lan(reader: Reader, client: Device) -> None:
    """Wait until a device without Formation can write to the app at its `.local` name, and read that back."""
    visitor = Visitor(client, "http://guestbook.local:8080/")
    visitor.unwritten.append("Hello from the LAN")
    reader.wait_for(lambda: visitor.step() or visitor.was_served_since(0), "guestbook.local")


def nodes_of_the_app(reader: Reader, *, on: str) -> list[str]:
    return [reader.json(on, f"vm show {vm}")["node"] for vm in VMS]


def test_one_machine_then_two_and_the_loss_of_both(reader: Reader, outside: Outside) -> None:
    home = reader.internet.home("203.0.113.10")
    attic, phone = home.add(f"{LAN}.11"), home.add(f"{LAN}.50")
    reader.boot("attic", attic, has_hub=True)
    reader.internet.start()
    reader.follow("install")
    reader.follow("deploy")
    reader.follow("update")
    reader.follow("back-up")
    assert "Notifications work" in outside.messages[0]

    sign(reader, "attic", "a mistake")
    printed = reader.follow("recover:")
    assert "<ul><li>Hello from a VM</li></ul>" in printed
    saved = (reader.machines["attic"].home / "old-data").rglob("*.aof")
    assert any(b"Hello from a VM" in path.read_bytes() for path in saved)

    reader.follow("phone")
    reader.follow("troubleshoot")
    assert list(reader.machines["attic"].home.glob("*.tar.gz"))

    for port in (80, 443):
        home.forward(port, attic)
    reader.follow("publish: Point the name at your home")
    reader.follow("publish: Turn on the ingress")
    assert "<li>Hello from a VM</li>" in reader.follow("publish: Give the service its hostname")
    assert "308" in reader.run("visitor", "curl -sI http://guestbook.example.org/")

    # Only the copy on cellar has this entry, and the backup has not.
    sign(reader, "attic", "after the backup")
    reader.boot("cellar", cellar := home.add(f"{LAN}.12"))
    reader.follow("add-machines:")
    attic.unplug()
    reader.machines["attic"].cut_power()
    printed = reader.follow("recover: One of two machines is lost")
    assert "restored the ingress role of attic" in printed
    assert "<li>after the backup</li>" in printed
    home.run("nft flush chain ip router ports")
    for port in (80, 443):
        home.forward(port, cellar)
    page = "curl -sL -m 20 http://guestbook.example.org/"
    reader.wait_for(lambda: "<li>after the backup</li>" in reader.run("visitor", page), "cellar serves the hostname")
    await_app_on_the_lan(reader, phone)

    reader.machines["cellar"].cut_power()
    reader.boot("spare", home.add(f"{LAN}.13"))
    shutil.copy(reader.machines["attic"].home / "formation-key.txt", reader.machines["spare"].home)
    reader.follow("recover: Your only machine is lost")
    await_app_on_the_lan(reader, phone)


def run_in_docker(reader: Reader) -> None:
    """Leave the guestbook running in Docker on attic, with one entry. Its port is in the engine's own network namespace."""
    debian_docker()
    engine = reader.stack.enter_context(running_engine(reader.folder / "engine", registry_storage=reader.folder / "hub"))
    variables = [f"export {name}={engine.env[name]}" for name in ("DOCKER_HOST", "DOCKER_CONFIG")]
    path = f'export PATH={shlex.quote(str(debian_docker() / "usr/bin"))}:"$PATH"'
    start = ["cd ~/formation/examples/guestbook", "docker compose up -d --wait"]
    reader.machines["attic"].type(
        [*variables, path, *start, "docker compose exec -T db redis-cli lpush entries 'Hello from Docker'"]
    )


def test_from_docker_to_a_shared_cluster_that_loses_a_voter(reader: Reader, outside: Outside) -> None:
    home, other_home = reader.internet.home("203.0.113.10"), reader.internet.home("203.0.113.100")
    devices = {name: home.add(f"{LAN}.{number}") for number, name in enumerate(("attic", "cellar", "shed"), 11)}
    devices |= {"vps": reader.internet.server("192.0.2.10"), "friend": other_home.add(f"{LAN}.11")}
    for name, device in devices.items():
        reader.boot(name, device, has_hub=name in ("attic", "friend"))
    reader.internet.start()
    run_in_docker(reader)
    reader.follow("install:")
    reader.follow("move-from-docker")
    assert not reader.run("attic", "docker ps --quiet")

    reader.follow("add-machines")
    assert nodes_of_the_app(reader, on="attic") == ["cellar", "cellar"]
    reader.follow("publish: Publish through a server")
    assert "<li>Hello from Docker</li>" in reader.follow("publish: Give the service its hostname")

    reader.follow("share")
    sign(reader, "friend", "Hello from a friend")
    assert "Hello from a friend" not in reader.run("attic", f"curl -s {URL}")
    assert "status 4" in reader.run("friend", 'formation vm restart guestbook-web || echo "status $?"')

    reader.wait_for(lambda: reader.json("attic", "vm show guestbook-db")["copies"]["state"] == "current", "a current copy")
    devices["cellar"].unplug()
    reader.machines["cellar"].cut_power()
    page = "curl -s -m 20 https://guestbook.example.org/"
    reader.wait_for(lambda: "<li>Hello from Docker</li>" in reader.run("visitor", page), "the app has failed over")
    assert nodes_of_the_app(reader, on="attic") == ["attic", "attic"]
    reader.follow("recover: One of three voters is lost")
    assert "2 of 2 voters online" in reader.run("attic", "formation status")
