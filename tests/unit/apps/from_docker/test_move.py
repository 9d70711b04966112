"""The decisions of a move, on complete nodes in virtual time. tests/e2e/homelab has the real engine, and the copies."""

# ruff: noqa: F811
import json

import pytest

from formation.apps.from_docker import move, plan
from formation.apps.from_docker.engine import Docker
from formation.core.errors import FormationError, HostError, UnavailableError
from tests.unit.apps.engine.test_deployer import shop, user  # noqa: F401

pytestmark = pytest.mark.slow
ANONYMOUS = "a" * 64


class FakeDocker(Docker):
    """The project `shop`, whose migration has ended."""

    def __init__(self):
        self.objects = {"container": {}, "volume": {}, "network": {}}
        self.changes, self.failing, self.sizes = [], (), ""
        self.add("db", restart="always")
        self.add("migrate")["State"]["Running"] = False
        self.add("web")

    def add(self, name, *, project="shop", restart="no"):
        labels = {"project": project, "service": name, "oneoff": "False"}
        self.objects["container"][name] = {
            "Id": name,
            "Name": f"/{name}",
            "Image": "",
            "State": {"Running": True, "StartedAt": "0"},
            "Config": {"Image": f"{name}:1", "Labels": {f"com.docker.compose.{key}": each for key, each in labels.items()}},
            "HostConfig": {"RestartPolicy": {"Name": restart}},
            "Mounts": [],
        }
        return self[name]

    def __getitem__(self, name):
        return self.objects["container"][name]

    def mount(self, container, volume, path, size):
        self.objects["volume"][volume] = {"Name": volume}
        self.sizes += f"{volume} {size}\n"
        self[container]["Mounts"].append({"Type": "volume", "Name": volume, "Destination": path})

    def run(self, *arguments, **_):
        match arguments:
            case self.failing:
                raise HostError(f"docker {arguments[0]} failed")
            case (kind, "ls", *_):
                return " ".join(self.objects[kind]).encode()
            case (kind, "inspect", *_):
                return json.dumps(list(self.objects[kind].values())).encode()
            case ("system", *_):
                return self.sizes.encode()
            case ("update", flag, name):
                self[name]["HostConfig"]["RestartPolicy"]["Name"] = flag.partition("=")[2]
            case ("stop", name):
                self[name]["State"]["Running"] = False
            case ("start", name):
                self[name]["State"] = {"Running": True, "StartedAt": str(len(self.changes))}
        self.changes.append(" ".join(arguments))
        return b""


@pytest.fixture
def docker(monkeypatch):
    docker = FakeDocker()
    monkeypatch.setattr(plan, "Docker", lambda: docker)
    monkeypatch.setattr(plan, "find_images", lambda *_: {})
    return docker


STOPS = ["update --restart=unless-stopped db", "stop web", "stop db"]
STARTS = ["update --restart=always db", "start db", "start web"]


async def test_a_failure_starts_what_ran_and_a_second_attempt_succeeds(autojump_clock, user, docker):
    async with user() as me:
        with pytest.raises(FormationError, match=r"(?s)service web.*back in Docker"):
            await me.up(shop(web={"working_dir": "/exit-1"}), from_docker=True)
        assert (docker.changes, me.vms) == (STOPS + STARTS, {})
        me.boots.clear()
        await me.up(shop(), from_docker=True)
        assert me.boots == ["shop-db", "shop-migrate", "shop-web"]

        # From now on, a failure is that of an ordinary update.
        with pytest.raises(FormationError, match="was reverted"):
            await me.up(shop(web={"working_dir": "/exit-1"}), from_docker=True)
        assert docker.changes == STOPS + STARTS + STOPS


async def test_the_app_never_runs_on_both_sides(autojump_clock, user, docker, monkeypatch):
    def start_again(progress):
        if progress.text.startswith("created network"):
            docker.run("start", "db")

    def lose_the_node(*_, **__):
        raise UnavailableError("the node is unreachable")

    async with user() as me:
        with pytest.raises(FormationError, match="has started shop in Docker again"):
            await me.up(shop(), from_docker=True, on_progress=start_again)
        assert not me.boots
        docker.changes.clear()
        monkeypatch.setattr(move, "remove", lose_the_node)
        with pytest.raises(FormationError, match="stays stopped in Docker"):
            await me.up(shop(migrate={"working_dir": "/exit-1"}), from_docker=True)
        assert docker.changes == STOPS


async def test_a_container_that_does_not_stop_keeps_no_other_from_starting(autojump_clock, user, docker):
    docker.failing = ("stop", "db")
    async with user() as me:
        with pytest.raises(HostError, match="back in Docker"):
            await me.up(shop(), from_docker=True)
    assert docker.changes[2:] == ["update --restart=always db", "start web"]


async def test_the_plan_names_what_would_be_lost(autojump_clock, user, docker):
    docker.mount("db", "shop_data", "/data", "1.5PB")
    docker.mount("db", ANONYMOUS, "/data/inner", "1kB")
    docker.mount("web", "shop_old", "/old", "1e+03MB")
    docker.mount("web", "shop_empty", "/empty", "0B")
    docker["web"]["Mounts"].append({"Type": "bind", "Source": "/home/ann/uploads", "Destination": "/uploads"})
    docker["web"]["State"]["Health"] = {"Status": "unhealthy"}
    docker.add("cron")
    docker.objects["network"]["back"] = {"Name": "back", "Internal": True}
    for container in (docker["db"], docker.add("traefik", project="proxy")):
        container["NetworkSettings"] = {"Networks": {"back": {}}}
    async with user() as me:
        directory = me.write(shop(db={"image": "db:2", "networks": ["back"]}, web={"volumes": ["./uploads:/uploads"]}))
        (directory / "compose.override.yaml").write_text("networks: {back: {external: true}}")
        shown = (await me.call(me.apps.plan, directory, from_docker=True)).as_dict()
    expected = {
        "problems": ("db:/data/inner in a volume of its own", "back is internal", "/home/ann/uploads", "its data needs"),
        "questions": ("db has db:1 in Docker", "cron would stop", "web is unhealthy", "the data of shop_old would stay"),
        "notes": ("back is split until you also move proxy", "restart policy of db changes", "stops 3 containers"),
    }
    assert [text for kind, texts in expected.items() for text in texts if text not in str(shown[kind])] == []
    assert not docker.changes


async def test_a_bind_mount_that_only_docker_has_is_not_left_behind_unasked(autojump_clock, user, docker, tmp_path):
    """Docker may have been given a further file with -f."""
    for source, path in ((str(tmp_path), "/data"), ("/proc", "/host/proc")):
        docker["db"]["Mounts"].append({"Type": "bind", "Source": source, "Destination": path, "RW": True})
    async with user() as me:
        shown = await me.call(me.apps.plan, me.write(shop()), from_docker=True)
        assert shown.questions == (f"db has {tmp_path} at /data in Docker, and would start without those files",)
