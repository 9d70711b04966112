"""Images that Docker runs are accepted, with Docker's meaning."""

from __future__ import annotations

import json
import subprocess
from functools import partial
from pathlib import Path
from typing import Any

import msgspec
import pytest

from formation.client.vm_request import request_of
from formation.core.errors import HostError
from formation.core.ids import digest_of
from formation.core.linux.architecture import AMD64
from formation.pack.manifest import EXPOSE_COUNT_MAX, manifest_bytes, parse_manifest
from formation.pack.oci.platforms import pick_platform
from formation.pack.oci.runtime_config import RunDefaults, run_defaults
from formation.pack.oci.schema import Descriptor, Platform, RunConfig
from formation.pack.reference import parse_base
from tests.unit.pack.container_images import Layout, link, make_tar, member
from tests.unit.pack.images import make_node, network, running


def convert(**settings: Any) -> RunDefaults:
    return run_defaults(msgspec.convert(settings, RunConfig), what="image")


def test_any_setting_may_be_null() -> None:
    assert convert(**dict.fromkeys(RunConfig.__struct_encode_fields__)) == convert()
    timing = dict.fromkeys(("Interval", "Timeout", "StartPeriod", "Retries"))
    assert convert(Healthcheck={"Test": ["CMD", "a"], **timing}) == convert(Healthcheck={"Test": ["CMD", "a"]})


def test_commands_and_signals_have_dockers_meaning() -> None:
    assert convert(Entrypoint=[""], Cmd=["/app"]).entrypoint == convert(Cmd="/app").entrypoint == ("/app",)
    assert convert(StopSignal="SIGIOT").options.stop_signal == 6
    health = convert(Shell=["bash", "-c"], Healthcheck={"Test": ["CMD-SHELL", "[[ 1 ]]"]}).health
    assert health is not None
    assert health.command == ("bash", "-c", "[[ 1 ]]")


def test_single_ports_are_kept_before_ranges() -> None:
    keys = [*(f"{port}/udp" for port in range(10_000, 20_000)), "21100-21200", "21/tcp", "50000/TCP", "http", "70000"]
    run = convert(ExposedPorts=dict.fromkeys(keys))
    assert (len(run.expose), run.has_more_ports) == (EXPOSE_COUNT_MAX, True)
    assert {(21, "tcp"), (50_000, "tcp"), (10_000, "udp"), (21_100, "tcp")} <= set(run.expose)
    assert request_of({"digest": digest_of(b""), "expose": run.expose}).spec.expose == run.expose


@pytest.mark.parametrize("test", [["CMD", "echo", *["it's"] * 100], ["CMD-SHELL", "echo " + '"it\'s" ' * 100 + "#" * 3000]])
def test_a_long_health_check_still_runs(test: list[str]) -> None:
    run = convert(Env=["PATH=/usr/bin:/bin"], Healthcheck={"Test": test})
    assert run.health is not None
    assert subprocess.check_output(run.health.command, env=dict(run.env), text=True).split() == ["it's"] * 100


def test_a_32_bit_image_is_the_second_choice() -> None:
    arm, old, new = (Descriptor(name, 1, platform=Platform(name, "linux")) for name in ("arm64", "386", "amd64"))
    assert pick_platform([arm, old, new], [AMD64], what="image") == new
    assert pick_platform([arm, old], [AMD64], what="image") == old


@pytest.mark.slow
async def test_an_unusual_archive_of_docker_save_is_imported(tmp_path: Path) -> None:
    """It repeats a layer through a link that precedes it, and its working directory is a link to a missing one."""
    layer = make_tar(member("app", "1"), link("work", "/data/work"))
    run = {"Env": [f"V{number}={'x' * 200}" for number in range(1000)], "Cmd": ["/app"] * 300, "WorkingDir": "/work"}
    config = {"config": run, "rootfs": {"diff_ids": [digest_of(layer)] * 2}}
    listed = [{"Config": "config.json", "Layers": ["a/layer.tar", "b/layer.tar"]}]
    files = member("b/layer.tar", layer), member("config.json", json.dumps(config)), member("manifest.json", json.dumps(listed))
    (tmp_path / "saved.tar").write_bytes(make_tar(link("a/layer.tar", "../b/layer.tar"), *files))
    node = make_node(network(), tmp_path, 1)
    async with running([node]):
        image = await node.pack.import_image(parse_base("oci:./saved.tar"), context_dir=tmp_path, progress=lambda _: None)
    manifest = parse_manifest(manifest_bytes(image.manifest))
    assert sum(variable.scope == "system" for variable in manifest.config.env) == 1000
    assert (len(manifest.config.entrypoint), len(manifest.layers)) == (300, 2)


@pytest.mark.slow
async def test_an_import_repairs_a_corrupt_layer(tmp_path: Path) -> None:
    """The cache and the image store share the layer's file."""
    Layout(tmp_path / "image").add_image(make_tar(member("app", "1")))
    node = make_node(network(), tmp_path, 1)
    take = partial(node.pack.import_image, parse_base("oci:./image"), context_dir=tmp_path, progress=lambda _: None)
    async with running([node]):
        image = await take()
        node.pack._store.path_of(image.manifest.layers[0].digest).write_bytes(bytes(4096))
        with pytest.raises(HostError, match="was corrupt"):
            await take()
        assert (await take()).digest == image.digest
        assert (await node.pack.verify_image(image.digest)).is_whole
