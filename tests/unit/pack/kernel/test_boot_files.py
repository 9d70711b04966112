"""Which of an image's files an update replaces."""

import pytest

from formation.core.model.images.kernel import parse_banner
from formation.pack.kernel.files import BUSYBOX_PATH, KERNEL_FILE, SSH_PATH
from formation.pack.kernel.store import KernelStore
from tests.unit.pack.kernel.updates import (
    RUNTIME,
    add_update,
    archive,
    banner,
    containers,
    image_files,
    modules,
    older_nfs,
    optional,
    release,
    unpacked,
)


@pytest.fixture
def store(tmp_path):
    return KernelStore(tmp_path / "kernels", cache_dir=tmp_path / "cache")


@pytest.mark.parametrize("has_extras", [True, False])
def test_a_newer_kernel_brings_its_modules_and_only_the_programs_that_the_image_has(tmp_path, store, has_extras):
    add_update(store, 100)
    files = store.boot_files(*image_files(tmp_path / "image", 99, has_extras=has_extras))
    assert (files.kernel.version, files.kernel_path.read_bytes()) == ("6.1.100-1", banner(100))
    expected = RUNTIME | modules(100) | {BUSYBOX_PATH: b"new", f"lib/modules/{release(99)}/overlay.ko": b""}
    assert unpacked(files.initrd_paths) == expected | (optional(100) | {SSH_PATH: b"new"} if has_extras else {})


@pytest.mark.parametrize("runtime_version", [b"10", b"11"])
def test_older_nfs_modules_are_replaced_only_under_a_runtime_that_can_load_the_new_ones(tmp_path, store, runtime_version):
    add_update(store, 100)
    kernel, (base, ssh, nfs) = image_files(tmp_path / "image", 99)
    base.write_bytes(archive(modules(99) | RUNTIME | {"formation/runtime_version": runtime_version}))
    nfs.write_bytes(archive(older_nfs(99)))
    files = store.boot_files(kernel, (base, ssh, nfs))
    number, expected = (100, optional(100)) if runtime_version == b"11" else (99, older_nfs(99))
    assert files.kernel.release == release(number)
    assert unpacked(files.initrd_paths).keys() & (optional(100) | older_nfs(99)) == expected.keys()


@pytest.mark.parametrize(("checked_s", "program"), [(None, b"new"), (1.0, b"own")])
def test_with_equal_kernels_only_programs_from_before_the_check_are_replaced(tmp_path, store, checked_s, program):
    kernel, archives = image_files(tmp_path / "image", 100)
    add_update(store, 100, checked_s=checked_s)
    files = store.boot_files(kernel, archives)
    assert files.kernel_path == kernel
    assert unpacked(files.initrd_paths) == RUNTIME | modules(100) | optional(100) | {BUSYBOX_PATH: program, SSH_PATH: program}


@pytest.mark.parametrize(
    "case", ["newer", "more modules", "foreign kernel", "empty kernel", "foreign initramfs", "other processor"]
)
def test_an_image_that_the_update_does_not_suit_keeps_its_files(tmp_path, store, case):
    add_update(store, 100)
    names = b"overlay zram\n" if case == "more modules" else b"overlay\n"
    kernel, archives = image_files(tmp_path / "image", 101 if case == "newer" else 99, names=names)
    other = {"foreign kernel": b"Linux version 5.4.0 (me)", "empty kernel": b"", "other processor": banner(99, "riscv64")}
    kernel.write_bytes(other.get(case, kernel.read_bytes()))
    if case == "foreign initramfs":
        archives[0].write_bytes(b"\x1f\x8b")
    files = store.boot_files(kernel, archives)
    assert (files.kernel_path, files.initrd_paths, files.update) == (kernel, archives, None)


def test_an_app_vm_gets_the_container_modules_of_a_newer_kernel(tmp_path, store):
    add_update(store, 100)
    kernel, archives = image_files(tmp_path / "image", 99)
    (tmp_path / "containers").write_bytes(archive(containers(99)))
    files = store.boot_files(kernel, (*archives, tmp_path / "containers"))
    assert unpacked(files.initrd_paths).items() >= (modules(100) | containers(100)).items()


@pytest.mark.parametrize("number", [99, 100])
def test_an_app_vm_gets_the_fixes_of_crun_and_of_its_libraries(tmp_path, store, number):
    kernel, archives = image_files(tmp_path / "image", number)
    (tmp_path / "crun").write_bytes(archive({"crun/crun": b"same", "crun/libc.so.6": b"own"}))
    add_update(store, 100)
    assert unpacked(store.boot_files(kernel, (*archives, tmp_path / "crun")).initrd_paths)["crun/libc.so.6"] == b"new"


def test_a_damaged_or_skipped_update_gives_way_to_the_one_before(tmp_path, store):
    image, first, second = image_files(tmp_path / "image", 99), add_update(store, 100), add_update(store, 101)
    assert store.boot_files(*image, skipped=[second.name]).update == first
    (store.directory / second.name / KERNEL_FILE).unlink()
    (store.directory / second.name / KERNEL_FILE).symlink_to(image[0])
    assert store.boot_files(*image).update == first
    assert store.boot_files(*image, skipped=[first.name]).kernel_path == image[0]


def test_an_unreadable_index_does_not_stop_boots(tmp_path, store):
    add_update(store, 100)
    (store.directory / "updates.json").write_text("{")
    assert KernelStore(store.directory, cache_dir=tmp_path).boot_files(*image_files(tmp_path / "image", 99)).update is None


@pytest.mark.parametrize(("old", "new"), [(b"05-08", b"13-08"), (b"-cloud", b"/../cloud"), (b"6.1.9-1", b"6.1.9\x1b[2J")])
def test_a_hostile_banner_is_not_recognised(old, new):
    assert parse_banner(banner(9)).release == release(9)
    assert parse_banner(banner(9).replace(old, new)) is None
