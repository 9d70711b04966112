"""Host folders behave like the directories that they are, for all containers of an app VM together."""

import os
import shutil
import struct
import subprocess
from contextlib import ExitStack
from pathlib import Path

import pytest
import trio

from formation.core.share import folder_share_name
from formation.vmm.hypervisor.hardware import Share
from formation.vmm.sandbox.virtiofsd import cached_file_count
from tests.unit.vmm.guest.containers.app_vm import app_vm
from tests.unit.vmm.machines import hypervisors_in
from tests.unit.vmm.real_guest import test_shares
from tests.unit.vmm.real_guest.test_changes import ask
from tests.unit.vmm.real_guest.test_folders import ACCOUNTS, ROOT, USER, as_user, public_path, pytestmark  # noqa: F401

ACCESS_ACL, DEFAULT_ACL = "system.posix_acl_access", "system.posix_acl_default"
NET_RAW = struct.pack("<5I", 0x0200_0001, 1 << 13, 0, 0, 0)
PROBE = "/tools/probe"


def acl(*users, permissions=5):
    """Return an ACL that admits the owner, and these users, and nobody else."""
    nobody = 0xFFFF_FFFF
    named = ((2, permissions, user) for user in users)
    entries = ((1, 7, nobody), *named, (4, 0, nobody), (16, permissions, nobody), (32, 0, nobody))
    return struct.pack("<I", 2) + b"".join(struct.pack("<HHI", *entry) for entry in entries)


def share_of(path, *, is_read_only=False, owners=ROOT):
    return Share(name=folder_share_name(path), path=path, is_read_only=is_read_only, owners=owners)


class Host:
    """Makes the host's directories, files and mounts."""

    def __init__(self, path, undo):
        self.path, self._undo = path, undo
        source = Path(__file__).with_name("file_probe.c")
        subprocess.run(["musl-gcc", "-static", "-o", self.directory("tools") / "probe", source], check=True)
        self.tools = share_of(path / "tools", is_read_only=True)

    def directory(self, name):
        (self.path / name).mkdir(parents=True, exist_ok=True)
        return self.path / name

    def file(self, name, text="...."):
        self.directory(Path(name).parent)
        (self.path / name).write_text(text)
        return self.path / name

    def mount(self, name, *arguments):
        subprocess.run(["mount", *arguments, self.directory(name)], check=True)
        self._undo.callback(subprocess.run, ["umount", "--lazy", self.path / name], check=True)
        return self.path / name

    async def run(self, app, name, mounts):
        """Start a container with the probe, two users, and these shares by mount point."""
        shares = tuple((share.name, path, share.is_read_only) for path, share in {**mounts, "/tools": self.tools}.items())
        container = await app.run(name, shares=shares)
        assert await ask(container, ACCOUNTS) == ""
        return container


@pytest.fixture
def host(public_path):  # noqa: F811
    with ExitStack() as undo:
        yield Host(public_path, undo)


async def hold(container, path):
    assert await ask(container, f"(setsid {PROBE} hold {path} 2>&1 &) | head -n 1") == "holding"


def server_descriptor_counts(directory):
    (qemu,) = hypervisors_in(directory)
    servers = (max(test_shares.processes_of(test_shares.namespace_of(pid))) for pid in test_shares.siblings_of(qemu))
    return [len(os.listdir(f"/proc/{pid}/fd")) for pid in servers]


async def test_containers_see_one_faithful_file_system(tmp_path, host):
    """One boot serves all the checks, because it costs more than they do."""
    host.file("pool/inner/db")
    for name, kind in (("films", "tmpfs"), ("shows", "tmpfs"), ("plain", "ramfs")):
        host.mount(f"pool/{name}", "-t", kind, "-o", "mode=755", "none")
        host.file(f"pool/{name}/first")
    pool, inner = share_of(host.path / "pool"), share_of(host.path / "pool/inner")
    async with app_vm(tmp_path, shares=(pool, inner, host.tools)) as app:
        outer = await host.run(app, "outer", {"/data": pool})
        other = await host.run(app, "other", {"/inner": inner, "/pool": share_of(pool.path, is_read_only=True)})
        await hold(other, "/inner/db")
        assert await ask(outer, f"{PROBE} try /data/inner/db") == "locked held"
        await hold(outer, "/data/films/first")
        assert await ask(other, f"{PROBE} try /pool/films/first") == "locked held"
        assert "Read-only" in await ask(other, "touch /pool/films/new")

        numbers = await ask(outer, "cd /data; stat -c %d:%i . inner/db films shows plain */first")
        assert len(set(numbers.split())) == 8
        assert numbers.split()[1].endswith(f":{(inner.path / 'db').stat().st_ino}")
        assert await as_user(outer, 33, "cat /data/plain/first") == "...."
        assert await ask(app.vm, f"cat /sys/class/bdi/0:{os.minor(int(numbers.partition(':')[0]))}/read_ahead_kb") == "2048"
        await check_writes(outer, host)
        await check_attributes(outer, host)
        await check_attribute_names(outer, host)
        await check_acls(outer, host)


async def check_writes(container, host):
    for verb in ("map", "rewrite"):
        file = host.file(f"pool/{verb}", "o" * 5000)
        assert await ask(container, f"{PROBE} {verb} /data/{verb}") == ""
        assert file.read_text() == "new" + "o" * 4997
    assert await ask(container, f"{PROBE} direct /data/direct") == ""
    assert (host.path / "pool/direct").read_text() == "new"

    log, signal = host.file("pool/log", ""), host.path / "pool/log.go"
    async with trio.open_nursery() as nursery:
        nursery.start_soon(ask, container, f"{PROBE} append /data/log")
        while not signal.exists():  # noqa: ASYNC110
            await trio.sleep(0.05)
        log.write_text("host ")
        signal.unlink()
    assert log.read_text() == "host guest"


async def check_attributes(container, host):
    file = host.file("pool/tagged")
    for name, value in (("user.host", b"\1"), ("trusted.secret", b"\2"), ("security.capability", NET_RAW)):
        os.setxattr(file, name, value)
    assert await ask(container, f"{PROBE} set /data/tagged user.guest 03; {PROBE} get /data/tagged user.host") == "01"
    assert os.getxattr(file, "user.guest") == b"\3"
    assert sorted((await ask(container, f"{PROBE} list /data/tagged")).split()) == ["user.guest", "user.host"]
    assert await ask(container, "echo more >>/data/tagged") == ""
    for name in ("security.capability", "security.selinux", "trusted.overlay.opaque"):
        assert "not permitted" in await ask(container, f"{PROBE} set /data/tagged {name} {NET_RAW.hex()}"), name
    assert sorted(os.listxattr(file)) == ["trusted.secret", "user.guest", "user.host"]


async def check_attribute_names(container, host):
    """Up to 1.13, the Rust virtiofsd panics if it has to set a name that is not UTF-8."""
    file = host.file("pool/named")

    async def set_attribute(name):
        escaped = "".join(f"\\{byte:o}" for byte in name)
        return await ask(container, f"{PROBE} set /data/named $(printf 'user.{escaped}') 01")

    for name in (b"caf\xe9", b"\x80", b"\xc1\xbf", b"\xe0\x9f\xbf", b"\xed\xa0\x80", b"\xf4\x90\x80\x80", b"\xf8\x90\x80\x80"):
        assert await set_attribute(name) in ("", "Operation not permitted"), name
    for name in ("café", "\u0800\ud7ff\ue000", "\U00010000\U0010ffff"):
        assert await set_attribute(name.encode()) == ""
        assert os.getxattr(file, f"user.{name}") == b"\1"
    os.setxattr(file, b"user.\xff", b"")
    assert await ask(container, f"{PROBE} list /data/named | grep -c café") == "1"


async def check_acls(container, host):
    film, tool = host.file("pool/private/film"), host.file("pool/tool")
    os.setxattr(film.parent, ACCESS_ACL, acl(1000))
    assert await as_user(container, 1000, "cat /data/private/film") == "...."
    assert "Permission denied" in await as_user(container, 33, "cat /data/private/film")
    assert (
        await ask(container, f"{PROBE} set /data/private {DEFAULT_ACL} {acl(33).hex()}; umask 077; mkdir /data/private/new")
        == ""
    )
    assert os.getxattr(film.parent / "new", ACCESS_ACL) == acl(33)
    tool.chmod(0o4700)
    assert "not permitted" in await ask(container, f"{PROBE} set /data/tool {ACCESS_ACL} {acl(33).hex()}")


@pytest.mark.deep("guests")
async def test_mounts_overlap_in_any_way(tmp_path, host):
    for name in ("library/state/db", "library/store.db", "library/film", "pool/part/db", "pool/settings", "disk/db"):
        host.file(name)
    host.mount("alias", "--bind", host.path / "pool/part")
    host.mount("pool/view", "--bind", "-o", "ro", host.path / "disk")
    writable = {name: share_of(host.path / name) for name in ("library/state", "library/store.db", "pool", "alias", "disk")}
    library, settings = (share_of(host.path / name, is_read_only=True) for name in ("library", "pool/settings"))
    async with app_vm(tmp_path, shares=(*writable.values(), library, settings, host.tools)) as app:
        assert len(server_descriptor_counts(tmp_path)) == 3
        outer = await host.run(app, "outer", {"/library": library, "/pool": writable["pool"]})
        mounts = {"/state": writable["library/state"], "/alias": writable["alias"], "/disk": writable["disk"]}
        mounts |= {"/store": writable["library/store.db"], "/settings": settings}
        inner = await host.run(app, "inner", mounts)
        for held, seen in (
            ("/state/db", "/library/state/db"),
            ("/store/file", "/library/store.db"),
            ("/alias/db", "/pool/part/db"),
            ("/disk/db", "/pool/view/db"),
        ):
            await hold(inner, held)
            assert await ask(outer, f"{PROBE} try {seen}") == "locked held", held
        assert "Read-only" in await ask(outer, "touch /library/state/new")
        assert "Read-only" in await ask(inner, "echo >/settings/file")
        assert await ask(inner, "ls /store; ls /settings") == "file\nfile"
        # Even the guest's root can write only to the writable parts.
        device = f"/run/formation/formation/share-{library.name}"
        assert "Read-only" in await ask(app.vm, f"echo >{device}/film")
        assert await ask(app.vm, f"touch {device}/state/new") == ""

        # As with Docker, a service gets a replaced file when it starts again.
        host.file("pool/settings.new", "edited").rename(settings.path)
        await trio.sleep(1.1)
        assert await ask(outer, "cat /pool/settings") == "edited"
        assert await ask(await host.run(app, "later", {"/settings": settings}), "cat /settings/file") == "edited"


@pytest.mark.deep("guests")
async def test_a_users_folder_has_acls_with_ids_that_the_guest_lacks(tmp_path, host):
    film = host.file("own/private/film")
    for path in (film, film.parent, film.parent.parent):
        os.chown(path, 1000, 1000)
    before = acl(1234, 200_033)
    os.setxattr(film.parent, ACCESS_ACL, before)
    host.file("own/roots/known").parent.chmod(0o711)
    own = share_of(host.path / "own", owners=USER)
    async with app_vm(tmp_path, shares=(own, host.tools)) as app:
        web = await host.run(app, "web", {"/own": own})
        assert await as_user(web, 33, "cat /own/private/film /own/roots/known") == "........"
        assert "Permission denied" in await ask(web, "ls /own/roots")
        assert await ask(web, f"{PROBE} get /own/private {ACCESS_ACL}") == acl(33).hex()
        assert "not permitted" in await ask(web, f"{PROBE} set /own/private {ACCESS_ACL} {acl(34).hex()}")
        assert await ask(web, f"{PROBE} set /own/private/film {ACCESS_ACL} {acl(34).hex()}") == ""
        assert (os.getxattr(film.parent, ACCESS_ACL), os.getxattr(film, ACCESS_ACL)) == (before, acl(200_034))


@pytest.mark.deep("guests")
async def test_a_sealed_clone_enters_the_mounts_in_a_folder_and_changes_nothing(tmp_path, host):
    host.mount("pool/films", "-t", "tmpfs", "none")
    film, database = host.file("pool/films/first"), host.file("pool/inner/db")
    os.setxattr(host.path / "pool", ACCESS_ACL, acl(1000))
    pool, inner = share_of(host.path / "pool"), share_of(host.path / "pool/inner")
    async with app_vm(tmp_path, shares=(pool, inner, host.tools), is_sealed=True) as app:
        outer, other = await host.run(app, "outer", {"/data": pool}), await host.run(app, "other", {"/inner": inner})
        assert await as_user(outer, 1000, "cat /data/films/first") == "...."
        assert await ask(outer, "echo changed >/data/films/first; cat /data/films/first") == "changed"
        await hold(other, "/inner/db")
        assert await ask(outer, f"sync; {PROBE} try /data/inner/db") == "locked held"
    assert (film.read_text(), database.read_text()) == ("....", "....")


@pytest.mark.deep("guests")
async def test_sync_reaches_each_disk_in_a_folder(tmp_path, host):
    disk, text = host.path / "disk", os.urandom(16).hex()
    await trio.run_process(["mke2fs", "-q", "-t", "ext4", disk, "8M"], capture_stdout=True)
    host.mount("pool/second disk", "-o", "loop,commit=600", disk)
    pool = share_of(host.path / "pool")
    async with app_vm(tmp_path, shares=(pool, host.tools)) as app:
        web = await host.run(app, "web", {"/data": pool})
        assert await ask(web, f"echo {text} >'/data/second disk/file'") == ""
        assert text.encode() not in disk.read_bytes()
        assert await ask(web, "sync -f /data") == ""
        assert text.encode() in disk.read_bytes()


@pytest.mark.deep("guests")
async def test_a_scan_leaves_the_server_few_descriptors(tmp_path, host):
    file_count = 6 * cached_file_count()
    for number in range(file_count):
        host.file(f"library/{number // 500}/{number}", "")
    library = share_of(host.path / "library")
    async with app_vm(tmp_path, shares=(library, host.tools)) as app:
        web = await host.run(app, "web", {"/library": library})
        _, output = await web.agent.run(("sh", "-c", "find /library -type f -size -9 | wc -l"), timeout_s=240)
        assert int(output) == file_count
        await trio.sleep(2)
        assert max(server_descriptor_counts(tmp_path)) < 2 * cached_file_count()


@pytest.mark.deep("guests")
async def test_a_file_that_the_host_deletes_frees_its_space(tmp_path, host):
    """The server has a descriptor for each file that the guest remembers, such as a film that another app replaces."""
    disk = host.mount("library", "-t", "tmpfs", "none")
    film, library = host.file("library/film"), share_of(disk, is_read_only=True)
    async with app_vm(tmp_path, shares=(library, host.tools)) as app:
        web = await host.run(app, "web", {"/library": library})
        assert await ask(web, "cat /library/film") == "...."
        film.unlink()
        with trio.move_on_after(75):
            while shutil.disk_usage(disk).used:  # noqa: ASYNC110
                await trio.sleep(1)
        assert not shutil.disk_usage(disk).used
