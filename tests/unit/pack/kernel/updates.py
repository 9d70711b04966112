"""Small stand-ins for kernels, images and updates."""

import time

from formation.core.linux.architecture import NATIVE
from formation.pack.fs.cpio import read_cpio, regular_file, write_cpio
from formation.pack.kernel.files import BUSYBOX_PATH, SSH_PATH, write_update

RUNTIME = {"formation/agent": b"", "formation/runtime_version": b"11"}


def release(number, architecture=NATIVE):
    return f"6.1.0-{number}-cloud-{architecture}"


def banner(number, architecture=NATIVE):
    return f"Linux version {release(number, architecture)} (Debian 12) #1 SMP Debian 6.1.{number}-1 (2023-05-08)\n".encode()


def archive(files):
    return write_cpio(regular_file(name, data) for name, data in files.items())


def modules(number, names=b"overlay\n"):
    return {"lib/modules/first": names, f"lib/modules/{release(number)}/overlay.ko": b"overlay %d" % number}


def optional(number):
    return {"lib/modules/optional": b"optional-1", f"modules/{release(number)}/tun.ko.xz": b"tun %d" % number}


def older_nfs(number):
    return {"lib/modules/nfs/client": b"nfsv4\n", "lib/modules/nfs/nfsv4.ko": b"nfs %d" % number}


def containers(number):
    return {"lib/modules/containers": b"veth\n", f"lib/modules/{release(number)}/veth.ko": b"veth %d" % number}


def image_files(folder, number, *, has_extras=True, names=b"overlay\n"):
    """Return the paths of an image's kernel and archives."""
    folder.mkdir()
    files = {
        "kernel": b"Linux version %s\0" + banner(number),
        "base": archive(modules(number, names) | RUNTIME | {BUSYBOX_PATH: b"own"}),
    }
    files |= {"ssh": archive({SSH_PATH: b"own"}), "optional": archive(optional(number))} if has_extras else {}
    for name, data in files.items():
        (folder / name).write_bytes(data)
    return folder / "kernel", tuple(folder / name for name in files if name != "kernel")


def add_update(store, number, *, checked_s=None, contents=None):
    """Store an update as if it had been downloaded."""
    store.directory.mkdir(exist_ok=True)
    contents = contents or (
        banner(number),
        archive(modules(number)),
        archive(optional(number)),
        archive(containers(number)),
        archive({"crun/crun": b"same", "crun/libc.so.6": b"new"}),
        b"new",
        b"new",
    )
    update = write_update(store.directory / "new", contents, packages={}, checked_s=checked_s or time.time() + 1)
    (store.directory / "new").rename(store.directory / update.name)
    store._save(NATIVE, [update, *store._of(NATIVE.name)])
    return update


def unpacked(paths):
    """Return the files that a guest has after unpacking these archives."""
    return {entry.name: entry.data for path in paths for entry in read_cpio(path.read_bytes())}
