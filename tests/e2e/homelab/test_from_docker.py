"""`formation up --from-docker` with Docker's real engine: what arrives, and what each kind of failure leaves."""

from __future__ import annotations

import os
import re
import shlex
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path

import pytest

from tests.e2e import as_user
from tests.e2e.conftest import PROGRAM, ROOT, wait_for
from tests.e2e.homelab.images import Image
from tests.e2e.homelab.lan import MARKS, Node, home_lan

pytestmark = [pytest.mark.deep("homelab"), *MARKS]
MOVE = ("up", "--from-docker", "--yes")
# As a database does, it writes its last data when it is stopped.
SERVE = """#!/bin/sh
trap 'sleep ${STOP_S:-0}; for d in /data /bound; do [ ! -d $d ] || echo stopped >>$d/journal; done; exit' TERM
httpd -f -p 80 -h /data & wait
"""
SERVER = Image(files={"/bin/serve": SERVE, "/version": "1"}, config={"Cmd": ["serve"], "Volumes": {"/data": {}}})
SHOP = """
services:
  web:
    image: server
    pull_policy: always
    restart: always
    ports: ["8080:80"]
    depends_on: [db]
    volumes: [data:/data, "./conf:/data/conf:ro", ./bound:/bound, photos:/photos, empty:/empty, /anonymous]
  db:
    build: db
    restart: on-failure:3
    command: [sh, -c, "trap 'exit 1' TERM; sleep 86400 & wait"]
  tool:
    image: only-local
    profiles: [tools]
    x-formation: {vm: own}
volumes:
  data:
  empty:
  photos: {external: true, name: Family_Photos}
"""
FILL = """
cd /data; echo secret >private; chown 999:998 private .; chmod 600 private; ln private same; ln -s /nowhere link; mkfifo pipe
mkdir -m 2750 "a b"; seq 500000 >"a b/large"; chmod 4711 "a b/large"; touch -d "2020-01-01 00:00" private
echo photo >/photos/one; echo anonymous >/anonymous/one; chown 70:70 /empty; chmod 700 /empty
"""
LIST = """
cd /data; stat -c "%N %F %a %u:%g %h %Y" private same link pipe "a b/large"; stat -c "%n %a %u:%g" . "a b" /empty
md5sum "a b/large"; cat private /photos/one /anonymous/one /version; ls -A /empty
"""
NOTES = """
services:
  web:
    image: server
    restart: always
    environment: {STOP_S: 3}
    ports: ["8081:80"]
    volumes: [data:/data, ./bound:/bound]
    healthcheck: {test: "${CHECK:-true}", interval: 2s, start_period: 1s}
  idle: {image: server}
volumes:
  data: {external: true, name: notes}
"""


@pytest.fixture(scope="module")
def node() -> Iterator[Node]:
    with home_lan() as lan:
        # Only this node sees the group of its operators.
        (groups := lan.directory / "group").write_text(f"formation:x:{as_user.USER}:\n{Path('/etc/group').read_text()}")
        launcher = ("unshare", "--mount", "sh", "-ec", 'mount --bind "$0" /etc/group; exec "$@"', str(groups))
        yield lan.add_node("attic", launcher=launcher)


@pytest.fixture
def engine(node: Node) -> Iterator[ExitStack]:
    node.lan.publish("server", SERVER)
    with ExitStack() as stack:
        stack.enter_context(node.running_docker())
        yield stack


def in_docker(node: Node, project: Path) -> list[str]:
    """Return each container's name, state and restart policy."""
    form = "{{.Name}} {{.State.Status}} {{.HostConfig.RestartPolicy.Name}}"
    return sorted(node.run(f"docker inspect -f '{form}' $(docker compose ps -aq)", cwd=project).splitlines())


def here(node: Node, project: Path, service: str, script: str) -> str:
    return node.formation("compose", "exec", "-T", service, "sh", "-ec", script, cwd=project).stdout


def refusal(node: Node, project: Path, *arguments: str) -> str:
    done = node.formation(*arguments, cwd=project, status=None)
    assert done.returncode
    return done.stderr


def interrupt(node: Node, project: Path, number: int, *, after: str = "", once=lambda: True) -> str:
    """Begin a move, and signal it after it has printed a text and a condition holds. Return the rest of its output."""
    streams = {"stdin": subprocess.DEVNULL, "stdout": subprocess.DEVNULL, "stderr": subprocess.PIPE, "text": True}
    with subprocess.Popen((*node.enter, *PROGRAM, *MOVE), cwd=project, env=node.env, process_group=0, **streams) as process:
        assert any(print(line, end="") or after in line for line in process.stderr)
        wait_for(once, what="the moment for the signal", timeout_s=200)
        os.killpg(process.pid, number)
        print(rest := process.stderr.read())
    return rest


def move_as_user(node: Node, project: Path, command: str = "up --from-docker") -> str:
    """Move a project as a user who has the account's key and the groups of both sockets, and return the output."""
    home, user = node.lan.directory / "user", as_user.USER
    variables = f"HOME={home} XDG_STATE_HOME={home} FORMATION_CONFIG={home}/config.toml"
    script = f"""
        install -d -o {user} {home}; install -o {user} -m 600 {node.directory}/account.key {node.config} {home}
        chgrp {user} {node.socket} ${{DOCKER_HOST#unix://}}; chmod g+rw {node.socket}
        setpriv --groups {user} unshare --mount {sys.executable} -m {as_user.__name__} \\
            env -C {project} {variables} {shlex.join(PROGRAM)} {command} 2>&1
    """
    print(printed := node.run(script, cwd=ROOT, check=False))
    return printed


def test_a_project_arrives_with_its_data_and_exact_images(node: Node, engine: ExitStack) -> None:
    files = {"conf/a": "a", "bound/journal": "", "db/Dockerfile": "FROM server\nENV BUILT=yes\n"}
    shop, tools = node.lan.project("my_shop", SHOP, files), ("--profile", "tools")
    assert "Docker has no container or volume of the project my_shop" in refusal(node, shop, *MOVE)
    script = f"""
        docker volume create Family_Photos; docker pull server
        printf 'FROM server\\nENV LOCAL=yes\\n' | docker build -t only-local -
        docker compose --profile tools up -d
        docker compose exec -T web sh -ec '{FILL}'
        for service in db tool; do docker compose exec -T $service sh -c "echo $service >/data/own"; done
    """
    node.run(script, cwd=shop)
    listed, before = node.run(f"docker compose exec -T web sh -ec '{LIST}'", cwd=shop), in_docker(node, shop)
    node.lan.publish("server", newer := replace(SERVER, files={**SERVER.files, "/version": "2"}))
    node.run("docker pull server")
    objects = "docker ps -aq; docker images -aq | sort; docker volume ls -q"
    had = node.run(objects)

    assert "its profile is not enabled" in refusal(node, shop, *MOVE)
    assert "add -p my_shop" in refusal(node, shop, *MOVE, "-p", "other")
    assert "this stops 3 containers of my_shop in Docker" in node.formation("plan", "--from-docker", *tools, cwd=shop).stdout
    assert in_docker(node, shop) == before

    printed = node.formation("up", "--from-docker", *tools, cwd=shop).stdout
    assert here(node, shop, "web", LIST) == listed
    assert here(node, shop, "web", "cat /data/journal /bound/journal") == "stopped\nstopped\n"
    assert here(node, shop, "db", "echo $BUILT; cat /data/own /version") == "yes\ndb\n1"
    assert here(node, shop, "tool", "echo $LOCAL; cat /data/own") == "yes\ntool\n"
    assert node.lan.client.run(f"curl -fsS http://{node.address}:8080/private") == "secret\n"
    assert node.run(objects) == had

    # A restart of the engine does what a reboot does.
    engine.close()
    engine.enter_context(node.running_docker())
    assert not node.run("docker compose ps -q", cwd=shop)

    here(node, shop, "web", "echo new >/data/new")
    assert "nothing has changed" in node.formation(*MOVE, *tools, cwd=shop).stdout
    for image, status in ((SERVER, "current"), (newer, "moved")):
        node.lan.publish("server", image)
        rows = node.json("app", "outdated", "my-shop", "--all")
        assert [(row["service"], row["status"]) for row in rows] == [("web", status)]
    node.formation("up", *tools, cwd=shop)
    assert here(node, shop, "web", "cat /data/new /version") == "new\n2"

    node.formation("down", cwd=shop)
    node.run("docker compose start", cwd=shop)
    assert node.run(f"docker compose exec -T web sh -ec '{LIST}test ! -e new'", cwd=shop) == listed
    assert "another program" not in printed


def test_failures_go_back_to_docker_and_a_killed_move_is_finished(node: Node, engine: ExitStack) -> None:
    notes = node.lan.project("notes", NOTES, {"bound/journal": ""})
    node.run("docker volume create notes; docker compose up -d; docker compose stop idle", cwd=notes)
    before = in_docker(node, notes)

    def page() -> str:
        return node.lan.client.run(f"curl -fs -m 5 http://{node.address}:8081/page", check=False).strip()

    def write_in_docker(text: str) -> None:
        assert in_docker(node, notes) == before
        node.run(f"docker compose exec -T web sh -c 'echo {text} | tee /data/page /bound/page'", cwd=notes)
        wait_for(lambda: page() == text, what="Docker has the port")

    def is_stopping() -> bool:
        return "sleep 3" in node.run("docker top notes-web-1")

    assert "notes is back in Docker" in interrupt(node, notes, signal.SIGINT, after="copied its image", once=is_stopping)
    write_in_docker("first")

    # The command after this kill fails, and must know what ran before both.
    interrupt(node, notes, signal.SIGKILL, after="copied the volume")
    assert "was not finished" in refusal(node, notes, "up")
    (notes / ".env").write_text("CHECK='echo written-$((6 * 7)) >/data/here; false'")
    assert "notes is back in Docker" in refusal(node, notes, *MOVE, "--timeout", "20s")
    write_in_docker("second")
    assert "was not finished" in refusal(node, notes, "up")

    (notes / ".env").write_text("CHECK='test -e /data/ready'")
    interrupt(node, notes, signal.SIGKILL, after="copied the volume", once=lambda: page() == "second")
    here(node, notes, "web", "echo third >/data/page; touch /data/ready")
    node.formation(*MOVE, cwd=notes)
    assert here(node, notes, "web", "cat /data/page /bound/page; test ! -e /data/here") == "third\nsecond\n"
    assert "notes" in node.formation("disk", "list").stdout
    retained = (node.directory / "data/vms/retained").glob("*/volume-notes.raw")
    assert "written-42\n" in [node.run(f"debugfs -R 'cat here' {path}") for path in retained]

    node.run("docker compose start idle", cwd=notes)
    assert "it is deployed here already" in refusal(node, notes, *MOVE)


def test_a_project_that_is_down_and_definitions_that_only_docker_has(node: Node, engine: ExitStack) -> None:
    compose = "services: {web: {image: server, volumes: [data:/data]}}\nvolumes: {data: }"
    wiki = node.lan.project("wiki", compose)
    fill = "cd /data; umask 077; head -c 100000000 /dev/urandom >large; md5sum large >sum"
    node.run(f"docker compose up -d; docker compose exec -T web sh -ec '{fill}'; docker compose down", cwd=wiki)
    node.run("""
        docker network create -d macvlan -o parent=eth0 --subnet 192.168.1.0/24 home
        docker volume create -o type=cifs -o device=//192.168.1.20/media -o o=password=hunter2 media
        docker run -d --name writer -v wiki_data:/other server
    """)
    (wiki / "compose.yaml").write_text(
        "services: {web: {image: server, volumes: [data:/data, media:/media], networks: [home]}}\n"
        "volumes: {data: {}, media: {external: true}}\nnetworks: {home: {external: true}}"
    )
    printed = refusal(node, wiki, *MOVE)
    assert "of the type cifs" in printed
    assert "hunter2" not in printed
    assert '"driver": "macvlan", "driver_opts": {"parent": "eth0"}' in printed
    assert "docker stop writer" in printed
    node.run("docker rm -f writer")

    # The hints work as they are printed.
    volumes, network = re.search("`(volumes: .*?)`", printed)[1], re.search("`(!override .*?)`", printed)[1]
    options = node.run(re.search("docker volume inspect .*? media", printed)[0]).strip()
    (override := wiki / "compose.override.yaml").write_text(
        f"{volumes.replace('OPTIONS', options)}\nnetworks: {{home: {network}}}"
    )
    node.formation("plan", "--from-docker", cwd=wiki)
    assert "confirm it with --yes" in refusal(node, wiki, "up", "--from-docker")
    override.unlink()

    node.lan.project("wiki", compose.replace("data:/data", "data:/data, ./private:/private"), {"private/key": "key"})
    (wiki / "private/key").chmod(0o600)
    assert "private/key: permission denied" in move_as_user(node, wiki)
    node.lan.project("wiki", compose)

    def is_half_copied() -> bool:
        return any(each.stat().st_blocks * 512 > 20 * 2**20 for each in node.directory.glob("data/vms/*/volume-wiki-data.raw"))

    assert "copied the volume" not in interrupt(node, wiki, signal.SIGKILL, after="runs on attic", once=is_half_copied)
    assert "wiki is up" in move_as_user(node, wiki)
    assert here(node, wiki, "web", "cd /data; ls -A; md5sum -c sum") == "journal\nlarge\nsum\nlarge: OK\n"
    assert "wiki" not in node.formation("disk", "list").stdout
    assert "formation-move" not in node.run("docker ps -a; docker images")
