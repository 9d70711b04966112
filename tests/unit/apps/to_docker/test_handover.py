"""A move to Docker's real engine, from complete nodes in virtual time whose volumes the real guest program serves.

tests/e2e/homelab/test_to_docker.py has real guests, and the images.
"""

# ruff: noqa: F811
import json
import os
import shutil
import struct
import subprocess
from contextlib import contextmanager
from itertools import count
from pathlib import Path

import pytest

from formation.apps.engine.session import AppSession
from formation.apps.from_docker.engine import Docker
from formation.apps.to_docker import plan
from formation.apps.to_docker.compose import Compose
from formation.apps.to_docker.handover import Handover
from formation.client.trees.channel import open_channel
from formation.client.trees.progress import Meter
from formation.client.volumes.api import VolumesWithFiles
from formation.core.errors import ConflictError, FormationError, HostError, UsageError
from formation.core.spec import Desired
from tests.e2e.docker.engine import debian_docker, running_engine
from tests.unit.apps.engine.test_deployer import user  # noqa: F401
from tests.unit.client.trees.volume import Volume, described, odd_tree, texts, write

pytestmark = [
    pytest.mark.deep("docker"),
    pytest.mark.processes,
    pytest.mark.timeout(900),
    pytest.mark.skipif(os.geteuid() != 0, reason="Docker's engine needs root"),
]
SERVE = ["/busybox", "sh", "-c", "trap exit TERM; /busybox sleep 9999 & wait"]
ACL = struct.pack("<I" + "HHI" * 5, 2, 1, 7, 2**32 - 1, 2, 7, 999, 4, 5, 2**32 - 1, 16, 7, 2**32 - 1, 32, 5, 2**32 - 1)


def sh(script, cwd=None):
    done = subprocess.run(("sh", "-ec", script), cwd=cwd, capture_output=True, text=True, timeout=120, check=False)
    assert not done.returncode, done.stderr
    return done.stdout.strip()


def services(*volumes, **more):
    return {"db": {"image": "db:1", "command": SERVE, "network_mode": "none", "volumes": list(volumes), **more}}


@pytest.fixture
def engine(tmp_path_factory, monkeypatch):
    directory = tmp_path_factory.mktemp("d")
    with running_engine(directory, registry_storage=directory / "registry") as engine:
        for name, value in engine.env.items():
            monkeypatch.setenv(name, value)
        root = write(directory / "root", {"anonymous/from-image": "old"})
        shutil.copy(debian_docker() / "bin/busybox", root)
        sh(f"tar -C {root} -c . | docker import - db:1")
        yield


@pytest.fixture
def guest(tmp_path, monkeypatch):
    """Return the directory that has a volume's files, by what its owner calls it."""

    def directory_of(volume):
        (directory := tmp_path / "volumes" / volume).mkdir(parents=True, exist_ok=True)
        return directory

    @contextmanager
    def reading(_, content, __):
        with open_channel(Volume(directory_of(content.volume.name)).connect, Meter(None, ""), may_write=False) as channel:
            yield channel, False

    def find(me, label):
        (destination,) = (each for each in planned(me).destinations if each.label == label)
        return directory_of(destination.parts[0].volume) / destination.parts[0].subpath

    monkeypatch.setattr(VolumesWithFiles, "reading", reading)
    monkeypatch.setattr(plan, "plan_images", lambda *_: [])
    return find


def session_of(me):
    return AppSession(me.apps._api, me.apps._find_signer, "shop")


def planned(me):
    compose = Compose(Docker(), ("-f", str(me.directory / "compose.yaml")))
    return plan.plan_handover(session_of(me), None, me.apps.load(me.directory), compose)


def move(me):
    (shown := planned(me)).check()
    (handover := Handover(session_of(me), shown, None, None)).run()
    return handover.kept


def in_volume(name):
    return Path(sh(f"docker volume inspect -f '{{{{.Mountpoint}}}}' {name}"))


def mounted(path):
    (container,) = json.loads(sh("docker inspect shop-db-1"))
    return next(Path(each["Source"]) for each in container["Mounts"] if each["Destination"] == path)


def runs_here(me):
    return any(vm.spec.desired is Desired.RUNNING for vm in me.vms.values())


async def test_docker_gets_all_files_and_keeps_what_it_had(autojump_clock, user, engine, guest):
    async with user() as me:
        mounts = ("data:/data", "/anonymous", "./a,b/bound:/bound", "./same:/same", "./one.json:/one.json")
        await me.up(services(*mounts))
        write(me.directory, {"a,b/bound/old": "old", "same/file": "same", "one.json": "old"})
        sh("docker compose up -d; docker compose exec -T db /busybox sh -c 'echo old >/data/old'", me.directory)
        with pytest.raises(ConflictError, match="runs in Docker already"):
            await me.call(move, me)
        sh("docker compose stop", me.directory)
        (me.directory / "one.json").unlink()
        sources = {
            path: await me.call(guest, me, label)
            for path, label in {"/data": "shop_data", "/anonymous": "db:/anonymous", "/bound": "./a,b/bound"}.items()
        }
        for source in sources.values():
            odd_tree(source)
            os.setxattr(source / "a/b/file", "user.tag", b"\xff\0binary")
            os.setxattr(source / "a", "system.posix_acl_default", ACL)
        write(await me.call(guest, me, "./same"), {"file": "same"})
        assert "whose data may be newer" in str((await me.call(planned, me)).findings.questions)

        kept = {label: name for name, label in (await me.call(move, me)).items()}

        assert (me.vms, sh("docker ps --format '{{.Names}}'")) == ({}, "shop-db-1")
        for path, source in sources.items():
            copy = mounted(path)
            # Docker sets no time before 1970.
            assert described(copy) | {"new\nline": None} == described(source) | {"new\nline": None}
            assert os.getxattr(copy / "hard", "user.tag") == b"\xff\0binary"
            assert (os.getxattr(copy / "a", "system.posix_acl_default"), os.listxattr(copy / "a/b")) == (ACL, [])
        assert kept.keys() == {"shop_data", "db:/anonymous", "./a,b/bound"}
        assert texts(in_volume("shop_data.replaced.1")) == {"old": "old\n"}
        assert texts(in_volume(kept["db:/anonymous"])) == {"from-image": "old"}
        assert texts(me.directory / "a,b/bound.replaced.1") == {"old": "old"}
        assert not list(me.directory.rglob(".formation-move*"))
        assert "formation-move" not in sh("docker ps -a; docker images")

        # Neither a second move nor a deployment goes back to the older data.
        sh("docker compose exec -T db /busybox touch /data/new; docker compose down", me.directory)
        assert await me.call(move, me) == {}
        assert (in_volume("shop_data") / "new").exists()
        with pytest.raises(UsageError, match="was moved to Docker"):
            await me.up(services(*mounts))


class Killed(BaseException):
    pass


@pytest.mark.parametrize("fault", [HostError("the engine has failed"), KeyboardInterrupt(), Killed()], ids=repr)
async def test_a_fault_after_any_change_loses_nothing_and_can_be_repeated(
    autojump_clock, user, engine, guest, monkeypatch, fault
):
    run, left = Docker.run, [0]

    def failing(docker, *arguments, **options):
        if left[0] < 0 and isinstance(fault, Killed):
            raise fault
        output = run(docker, *arguments, **options)
        if {"create", "up"} & set(arguments) or ("rm" in arguments and "formation-move" not in arguments[-1]):
            left[0] -= 1
            if left[0] == -1:
                raise fault
        return output

    async with user() as me:
        await me.up(services("data:/data", "/anonymous", "./bound:/bound"))
        write(me.directory, {"bound/file": "old"})
        sh("docker compose up -d; docker compose exec -T db /busybox sh -c 'printf old >/data/file'", me.directory)
        sh("docker compose stop", me.directory)
        for label in ("shop_data", "db:/anonymous", "./bound"):
            write(await me.call(guest, me, label), {"file": "new"})
        monkeypatch.setattr(Docker, "run", failing)
        for attempt in count():
            left[0] = attempt
            try:
                await me.call(move, me)
                break
            except (FormationError, Killed):
                pass
            assert not (runs_here(me) and sh("docker ps -q"))
            if me.vms and not isinstance(fault, Killed):
                assert runs_here(me)
                assert texts(me.directory).keys() == {"compose.yaml", "bound/file"}
                assert texts(me.directory / "bound") == {"file": "old"}
        assert attempt > 8
        assert [texts(mounted(path)) for path in ("/data", "/anonymous", "/bound")] == [{"file": "new"}] * 3
        assert (me.vms, sh("docker ps -a --format '{{.Names}} {{.State}}'")) == ({}, "shop-db-1 running")
        assert texts(in_volume("shop_data.replaced.1")) == texts(me.directory / "bound.replaced.1") == {"file": "old"}


async def test_the_plan_refuses_what_cannot_work(autojump_clock, user, engine, guest):
    async with user() as me:
        await me.up(services("data:/data", "./bound:/bound", "./gone:/gone"))
        (me.directory / "bound").mkdir()
        sh(f"docker run -d --network none --name other -v shop_data:/a -v {me.directory}/bound:/b db:1 /busybox sleep 999")
        me.write(services("data:/data", "./bound:/bound", image="db:2"))
        findings = (await me.call(planned, me)).findings
        problems = ("its file has db:2 now", "has the volume shop_data", "uses ./bound")
        assert [text for text in problems if text not in str(findings.problems)] == []
        assert "the data of ./gone would stay behind" in str(findings.questions)
        assert runs_here(me)


async def test_a_service_that_fails_in_docker_is_reported_and_only_started_again(autojump_clock, user, engine, guest):
    async with user() as me:
        command = ["/busybox", "sh", "-c", "test -e /data/ready && exec /busybox sleep 999"]
        await me.up(services("data:/data", command=command))
        with pytest.raises(HostError, match=r"(?s)db has failed in Docker.*Docker has all its data"):
            await me.call(move, me)
        (in_volume("shop_data") / "ready").touch()
        await me.call(move, me)
        assert sh("docker ps -q")
