"""The owner can leave: `down --to-docker` with Docker's real engine, and `volume mount`."""

# ruff: noqa: F811
from __future__ import annotations

import os
import signal
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from pathlib import Path

import pytest

from tests.e2e import as_user
from tests.e2e.conftest import PROGRAM, wait_for
from tests.e2e.homelab.lan import MARKS, Node
from tests.e2e.homelab.test_from_docker import SERVER, engine, here, move_as_user, node, refusal  # noqa: F401

pytestmark = [pytest.mark.deep("homelab"), *MARKS]
LEAVE = ("down", "--to-docker")
SHOP = """
services:
  web:
    image: server
    restart: always
    ports: ["8080:80"]
    networks: [default, proxy]
    depends_on: [db]
    volumes: [data:/data, "./conf:/conf:ro", ./bound:/bound, ./one.json:/one.json, photos:/photos, /anonymous]
  db: {build: db, x-formation: {vm: own}}
volumes:
  data:
  photos: {external: true, name: Family_Photos}
networks:
  proxy: {external: true}
"""
DOCKERFILE = """FROM server
RUN rm /version && mkdir /own && echo x >/own/a && ln /own/a /own/b && chown 70:71 /own/a && chmod 4750 /own/a
ENV BUILT=yes
HEALTHCHECK --interval=2s CMD test -e /own/a
"""
WRITE = """
for d in /data /bound /photos /anonymous; do
  cd $d; rm old; echo secret >private; chown 999:998 private .; chmod 600 private; ln private same; ln -s ../../nowhere link
  mkdir -m 2750 "a b"; seq 100000 >"a b/large"; chmod 4711 "a b/large"; touch -d "2020-01-01 00:00" private
done
echo new >/one.json; echo page >/data/page
"""
LIST = """
for d in /data /bound /photos /anonymous; do
  cd $d; stat -c "%N %F %a %u:%g %h %Y" private same link "a b/large"; stat -c "%n %a %u:%g" . "a b"
  md5sum "a b/large"; ls -A | grep -v journal
done
cat /one.json /conf/a /version
"""
LIST_DB = 'echo $BUILT; cat /data/own; stat -c "%n %a %u:%g %h" /own/a; test ! -e /version'


@contextmanager
def started(node: Node, project: Path, *arguments: str | Path, until: str) -> Iterator[subprocess.Popen[str]]:
    """Yield a command once it has printed a text."""
    streams = {"stdin": subprocess.DEVNULL, "stdout": subprocess.DEVNULL, "stderr": subprocess.PIPE, "text": True}
    with subprocess.Popen(
        (*node.enter, *PROGRAM, *arguments), cwd=project, env=node.env, process_group=0, **streams
    ) as process:
        try:
            assert any(print(line, end="") or until in line for line in process.stderr)
            yield process
        finally:
            process.terminate()
            print(rest := process.stderr.read())
    assert "Traceback" not in rest


def test_a_project_comes_from_docker_takes_writes_and_goes_back_with_them(node: Node, engine: ExitStack) -> None:
    shop = node.lan.project(
        "my_shop", SHOP, {"conf/a": "a", "bound/journal": "", "one.json": "old", "db/Dockerfile": DOCKERFILE}
    )

    def in_docker(service: str, script: str) -> str:
        return node.run(f"docker compose exec -T {service} sh -ec '{script}'", cwd=shop)

    def page() -> str:
        return node.lan.client.run(f"curl -fs -m 5 http://{node.address}:8080/page", check=False).strip()

    node.run("docker volume create Family_Photos; docker network create proxy; docker compose up -d", cwd=shop)
    in_docker("web", "echo old | tee /data/old /bound/old /photos/old /anonymous/old")
    node.formation("up", "--from-docker", "--yes", cwd=shop)
    here(node, shop, "web", WRITE)
    here(node, shop, "db", "echo db >/data/own")
    listed = here(node, shop, "web", LIST), here(node, shop, "db", LIST_DB)
    # Docker has lost the built image, and has a newer version of the other.
    node.lan.publish("server", replace(SERVER, files={**SERVER.files, "/version": "2"}))
    node.run("docker compose rm -f db; docker image rm my_shop-db; docker pull server; docker network rm proxy", cwd=shop)

    with started(node, shop, *LEAVE, until="copied ./") as process:
        os.killpg(process.pid, signal.SIGINT)
        assert "stays here, with all its data" in process.stderr.read()
    wait_for(lambda: page() == "page", what="the app serves again")
    assert not node.run("docker ps -q")
    assert sorted(os.listdir(shop)) == ["bound", "compose.yaml", "conf", "db", "one.json"]
    with started(node, shop, *LEAVE, until="copied my_shop_data") as process:
        os.killpg(process.pid, signal.SIGKILL)

    assert "my_shop_data.replaced.1" in node.formation(*LEAVE, cwd=shop).stderr
    assert (in_docker("web", LIST), in_docker("db", LIST_DB)) == listed
    assert in_docker("web", "cat /data/journal") == "stopped\n" * 3
    assert page() == "page"
    assert "(healthy)" in node.run("docker compose ps db", cwd=shop)
    assert node.run("docker run --rm -v my_shop_data.replaced.1:/old server cat /old/old") == "old\n"
    assert [(shop / name).read_text() for name in ("bound.replaced.1/old", "one.json.replaced.1")] == ["old\n", "old"]
    assert "formation-move" not in node.run("docker ps -a; docker images; ls -A", cwd=shop)
    node.run("docker compose up -d --force-recreate", cwd=shop)
    assert in_docker("web", LIST) == listed[0]
    assert "nothing has changed" in node.formation(*LEAVE, cwd=shop).stdout
    assert "was moved to Docker" in refusal(node, shop, "up")
    node.formation("volume", "export", "my_shop_data", shop.parent / "left")
    assert (shop.parent / "left/page").read_text() == "page\n"

    in_docker("web", "echo again | tee /data/page /bound/page /photos/page /anonymous/page")
    node.formation("up", "--from-docker", "--yes", cwd=shop)
    assert here(node, shop, "web", "cat /data/page /bound/page /photos/page /anonymous/page") == "again\n" * 4
    node.formation("down", cwd=shop)


def test_a_volume_is_mounted_live_and_leaves_with_its_attributes(node: Node, engine: ExitStack) -> None:
    compose = "services: {web: {image: tagger, volumes: [data:/data, ./bound:/bound]}}\nvolumes: {data: }"
    node.lan.publish("tagger", replace(SERVER, debian=("attr",)))
    notes, mount = node.lan.project("notes", compose), node.lan.directory / "mounted"
    mount.mkdir()
    node.formation("up", cwd=notes)
    here(node, notes, "web", "echo one >/bound/file; chown 999 /bound/file; chmod 600 /bound/file")
    assert "not an empty directory" in refusal(node, notes, "volume", "mount", "./bound", ".")

    with started(node, notes, "volume", "mount", "./bound", mount, until="Mounted") as process:
        assert (os.listdir(mount), (mount / "file").read_text(), (mount / "file").stat().st_uid) == (["file"], "one\n", 999)
        here(node, notes, "web", "echo two >/bound/file")
        wait_for(lambda: (mount / "file").read_text() == "two\n", what="the change appears")
        with pytest.raises(OSError, match="Read-only"):
            (mount / "new").touch()
        os.killpg(process.pid, signal.SIGINT)
        assert process.wait(60) == 0
    assert not os.path.ismount(mount)

    with started(node, notes, "volume", "mount", "notes_data", mount, "--write", until="Mounted") as process:
        (mount / "page").write_bytes(b"x" * 3_000_000)
        assert here(node, notes, "web", "wc -c </data/page; setfattr -n user.tag -v 0xff00 /data/page") == "3000000\n"
        node.formation("down", cwd=notes)
        assert process.wait(60)
        assert "no longer serves" in process.stderr.read()
    assert not os.path.ismount(mount)

    with started(node, notes, "volume", "mount", "./bound", mount, until="Mounted") as process:
        assert (mount / "file").read_text() == "two\n"
        subprocess.run(("umount", mount), check=True)
        assert process.wait(120) == 0

    # Docker has never had this project, the app is down, and the user is not root.
    os.chown(notes, as_user.USER, as_user.USER)
    assert "notes has moved to Docker" in move_as_user(node, notes, "down --to-docker")
    assert "user.tag=0xff00" in node.run("docker compose exec -T web getfattr -d -e hex /data/page", cwd=notes)
    assert ((notes / "bound/file").read_text(), (notes / "bound/file").stat().st_uid) == ("two\n", 999)
