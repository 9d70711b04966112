from __future__ import annotations

from formation.vmm.sandbox.virtiofsd import server_arguments


def test_each_program_gets_the_options_that_it_accepts() -> None:
    """The Rust program rejects `log_level=err`, and the C program has no separate options."""
    rust = server_arguments("/usr/libexec/virtiofsd", "/shares/media")
    assert "-o" not in rust
    assert {"--shared-dir=/shares/media", "--sandbox=chroot", "--log-level=error"} <= set(rust)
    assert server_arguments("/usr/lib/qemu/virtiofsd", "/shares/media")[-2:] == [
        "-o",
        "source=/shares/media,sandbox=chroot,cache=auto,log_level=err,modcaps=-MKNOD:-SETFCAP",
    ]


def test_no_version_announces_mounts_or_uses_file_handles() -> None:
    """Version 1.14 would ask for a capability that it cannot have, and 1.10 rejects the option that later ones need."""
    older, newer = (
        server_arguments("/usr/libexec/virtiofsd", "/share", usage=text) for text in ("", "--no-announce-submounts")
    )
    assert set(newer) - set(older) == {"--no-announce-submounts"}
    assert "--inode-file-handles=never" in older
