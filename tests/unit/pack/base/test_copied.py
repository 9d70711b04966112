"""Copied files in a guest. The rules of updating a directory run on the host, where they need no boot."""

from __future__ import annotations

import os
import shutil
import subprocess
from collections.abc import Callable
from importlib import resources
from pathlib import Path

import pytest
import trio

from formation.apps.deploy.copied import PRIVATE_SIZE_MAX_BYTES, prepare_copied, write_archives
from formation.compose.definition import CopiedPath
from formation.core.linux.architecture import NATIVE
from formation.core.model.guest_exec import GUEST_HOME
from formation.core.model.process import ProcessSpec
from formation.core.model.workload.copied import ARCHIVE_DIRECTORY
from formation.core.model.workload.guest import GuestOptions
from formation.core.model.workload.private import PrivateFile
from formation.pack.guest import AGENT_PROGRAM, VmGuestConfig
from tests.unit.pack.base.test_boot import booted, free_port, image_of

pytestmark = [pytest.mark.slow, pytest.mark.skipif(os.geteuid() != 0, reason="only root sets trusted attributes")]

DRIVER = r"""
#include <fcntl.h>
#include <stdio.h>
#include "copied.h"
int main(int count, char **arguments) {
    struct content content = {0};
    const char *refusal;
    int root = open(arguments[1], O_RDONLY);
    if (count == 2) return puts(is_tree_written(root) ? "written" : "pristine") < 0;
    if (!open_archive(&content, 1, arguments[2]) || !update_tree(root, &content, 1000, 1000, &refusal)) return 1;
    return puts(refusal ? refusal : "") < 0;
}
"""


def write(root: Path, files: dict[str, str]) -> None:
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)


@pytest.fixture(scope="module")
def driver(tmp_path_factory: pytest.TempPathFactory) -> Path:
    program, sources = tmp_path_factory.mktemp("driver") / "driver", str(resources.files("formation.pack.guest") / "setup")
    command = ["cc", "-fsanitize=undefined", "-fno-sanitize-recover", f"-I{sources}", f"{sources}/copied_tree.c"]
    # Flushing the host's whole file system would be slow.
    subprocess.run([*command, "-Dsyncfs=fsync", "-x", "c", "-", "-o", program], input=DRIVER, text=True, check=True)
    return program


class Volume:
    def __init__(self, driver: Path, scratch: Path) -> None:
        self.driver, self.source, self.root = driver, scratch / "source", scratch / "volume"
        self.root.mkdir()

    def release(self, files: dict[str, str], *prefix: str) -> str:
        shutil.rmtree(self.source, ignore_errors=True)
        write(self.source, files)
        archive = self.source.with_name("archive")
        archive.write_bytes(
            prepare_copied([CopiedPath(source=self.source, path="/a", is_read_only=False)]).private_files[0].content
        )
        return subprocess.check_output([*prefix, self.driver, self.root, archive], text=True).strip()

    def state(self) -> str:
        return subprocess.check_output([self.driver, self.root], text=True).strip()

    def files(self) -> dict[str, str]:
        return {str(path.relative_to(self.root)): path.read_text() for path in self.root.rglob("*") if path.is_file()}


def test_edits_arrive_and_the_services_own_files_stay(driver: Path, tmp_path: Path) -> None:
    volume = Volume(driver, tmp_path)
    assert volume.release({"a": "1", "old/b": "1", "kind/c": "1", "other": "1"}) == ""
    write(volume.root, {"a": "1", "mount-point": ""})
    assert volume.state() == "pristine"
    write(volume.root, {"old/upload": "mine"})
    assert volume.state() == "written"
    new = {"a": "2", "kind": "2", "other/d": "2", "mount-point": "2"}
    assert volume.release(new) == ""
    assert volume.files() == new | {"old/upload": "mine"}
    assert volume.release({"old/b": "3"}) == ""
    assert volume.files() == {"old/b": "3", "old/upload": "mine"}


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        (lambda root: write(root, {"d/db": "x"}), "has changed d/db"),
        (lambda root: write(root, {"d/db": ""}), "has changed d/db"),
        (lambda root: write(root, {"d/db-wal": "x"}), "has changed d/db-wal"),
        (lambda root: (root / "d/db").unlink(), "replaced or removed"),
        (lambda root: (root / "d/db").rename(root / "d/moved"), "has changed d/moved"),
        (lambda root: write(root, {"new": "mine"}), "has its own new"),
        (lambda root: write(root, {"new/file": "mine"}), "has its own new"),
    ],
)
def test_nothing_is_replaced_once_the_service_has_changed_copied_files(
    driver: Path, tmp_path: Path, change: Callable[[Path], object], reason: str
) -> None:
    volume = Volume(driver, tmp_path)
    volume.release({"d/db": "1", "index": "1"})
    change(volume.root)
    before = volume.files()
    assert volume.state() == "written"
    assert volume.release({"d/db": "1", "index": "1"}) == ""
    assert reason in volume.release({"d/db": "2", "index": "2", "new": "2"})
    assert volume.files() == before


def test_an_interrupted_update_is_finished(driver: Path, tmp_path: Path) -> None:
    volume = Volume(driver, tmp_path)
    volume.release({"a": "1", "z": "1"})
    new = {"a": "2", "large": "2" * 9999, "z": "2"}
    with pytest.raises(subprocess.CalledProcessError):
        volume.release(new, "prlimit", "--fsize=100", "--core=0")
    assert volume.files() != new
    assert volume.release(new) == ""
    assert (volume.files(), volume.state()) == (new, "pristine")


@pytest.mark.vm
@pytest.mark.skipif(shutil.which(NATIVE.qemu_program) is None, reason="needs QEMU")
@pytest.mark.deep("guests")
async def test_copied_paths_behave_as_bind_mounts_over_two_releases(tmp_path: Path) -> None:
    source, context = tmp_path / "source", tmp_path / "context"
    write(source, {"app/main": "1", "app/.env": "private", "app/large": "x" * PRIVATE_SIZE_MAX_BYTES, "site/index": "1"})
    write(source, {"one.conf": "1", "state.db": "1", "scratch.conf": "1"})
    (source / "app/main").chmod(0o750)
    (source / "app/link").symlink_to("main")
    paths = [
        CopiedPath(source=source / "one.conf", path="/app/new dir/one.conf", is_read_only=True),
        CopiedPath(source=source / "app", path="/app", is_read_only=True),
        CopiedPath(source=source / "site", path="/app/modules/site", is_read_only=False, volume="site"),
        CopiedPath(source=source / "state.db", path="/state.db", is_read_only=False, volume="state"),
        CopiedPath(source=source / "scratch.conf", path="/etc/scratch.conf", is_read_only=False),
    ]
    write(context, {"image/hidden": "image", "image/modules/library": "image"})
    (context / "archives").mkdir()
    write_archives(prepare_copied(paths), context / "archives")
    (context / "Formfile").write_text(
        f"NAME copied\nFROM busybox\nMEMORY 192\nCOPY image /app\nCOPY --chmod=700 archives {ARCHIVE_DIRECTORY}\n"
        "ENTRYPOINT sleep 999\n"
    )
    image = await image_of(context, tmp_path / "images")
    volumes = (("modules", "/app/modules", False), ("site", "/app/modules/site", False), ("state", "/state.db", False))
    for release in (1, 2):
        prepared = prepare_copied(paths)
        config = VmGuestConfig(
            vm_id="vm-aaaaaaaaaaaaaaaa",
            hostname="copied",
            volumes=volumes,
            process=ProcessSpec(user="1000:1000"),
            options=GuestOptions(copied=prepared.mounts),
            files=(*prepared.private_files, PrivateFile(path="/app/secret", content=b"s")),
        )
        with trio.fail_after(180):
            async with booted(tmp_path, image, config, await free_port()) as guest:
                await guest.until_ready()

                async def run(script: str, guest=guest) -> str:
                    # Only one pipe keeps the order of output and errors.
                    return (await guest.agent.run(("sh", "-c", f"exec 2>&1; cd /app; {script}"), timeout_s=60))[1].decode()

                written = f"{AGENT_PROGRAM} copied {GUEST_HOME} written; echo $?"
                shown = await run(
                    "cat link .env secret modules/library 'new dir/one.conf' modules/site/index /state.db; ls hidden"
                )
                assert shown.startswith("1privatesimage111ls: " if release == 1 else "1privatesimage221minels: ")
                assert await run("stat -c '%a %u' main; stat -c %u modules/site /state.db") == "750 1000\n1000\n1000\n"
                assert (await run("touch x; touch 'new dir/one.conf'; touch /etc/scratch.conf")).count("Read-only") == 2
                if release == 1:
                    assert await run(written) == "0\n"
                    assert await run(f"echo up >modules/site/upload; printf mine >>/state.db; {written}") == "1\n"
                else:
                    assert await run("cat modules/site/upload") == "up\n"
                    assert "/state.db were not applied" in await run(f"cat {GUEST_HOME}/notes")
                await guest.shut_down()
        write(source, {"one.conf": "2", "site/index": "2", "state.db": "2"})
        (tmp_path / "disk").unlink()
