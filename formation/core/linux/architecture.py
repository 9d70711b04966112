"""Describes each processor architecture that Formation supports. Other modules look facts up here, and test for no name.

Every VM start waits for this module to load, so it imports only cheap standard modules. Clients import it on any system.
"""

import os
import sys


class Architecture:
    """What differs between architectures, for hosts and guests. Each subclass has one instance."""

    name: str
    """The architecture's name as Debian and container images write it."""
    machine: str
    """The architecture's name as Linux reports it."""
    aliases: tuple[str, ...]
    """Other spellings in image configurations and Compose files."""
    variants: tuple[str, ...]
    """The third parts of a platform that its guests can run."""
    kernel_media_type: str
    """Identifies the architecture of an image."""
    console: str
    """The guest's serial device."""
    loader: str
    """The file name of glibc's dynamic loader."""
    qemu_package: str
    """The Debian package that provides QEMU for this architecture."""
    audit_number: int
    """The AUDIT_ARCH_… value that seccomp filters check."""
    _call_numbers: str

    @property
    def platform(self) -> str:
        """The value of `--platform` that selects this architecture."""
        return f"linux/{self.name}"

    @property
    def triplet(self) -> str:
        """The prefix of its compilers, and the name of its library directory."""
        return f"{self.machine}-linux-gnu"

    @property
    def qemu_program(self) -> str:
        """The program that runs its guests."""
        return f"qemu-system-{self.machine}"

    @property
    def calls(self) -> dict[str, int]:
        """The numbers of the system calls that Formation makes or filters. A call that it lacks is left out."""
        pairs = (pair.split("=") for pair in f"{self._call_numbers} {_COMMON_CALL_NUMBERS}".split())
        return {name: int(number) for name, number in pairs}

    def __str__(self) -> str:
        return self.name

    __repr__ = __str__

    def __reduce__(self) -> str:
        """Keep instances unique when they are copied or pickled."""
        return self.name.upper()


# Calls that were added since Linux 5.1 have the same number everywhere.
_COMMON_CALL_NUMBERS = """
    io_uring_setup=425 io_uring_enter=426 io_uring_register=427 open_tree=428 move_mount=429 fsopen=430 fsconfig=431
    fsmount=432 fspick=433 openat2=437 mount_setattr=442 fchmodat2=452
"""


class _Amd64(Architecture):
    name, machine = "amd64", "x86_64"
    aliases = ("x86-64", "386", "i386")
    variants = ("v1", "v2", "v3", "v4")
    kernel_media_type = "application/vnd.formation.kernel.v1.pvh-elf"
    console = "ttyS0"
    loader = "ld-linux-x86-64.so.2"
    qemu_package = "qemu-system-x86"
    audit_number = 0xC000_003E
    _call_numbers = """
        acct=163 add_key=248 bpf=321 chmod=90 clock_settime=227 clone=56 connect=42 creat=85 delete_module=176
        fchmod=91 fchmodat=268 finit_module=313 init_module=175 kexec_file_load=320 kexec_load=246 keyctl=250
        mknod=133 mknodat=259 mount=165 open=2 open_by_handle_at=304 openat=257 perf_event_open=298 pivot_root=155
        quotactl=179 reboot=169 recvfrom=45 request_key=249 seccomp=317 sendto=44 set_mempolicy=238 setgroups=116
        setns=308 settimeofday=164 socket=41 socketpair=53 swapoff=168 swapon=167 syslog=103 umount2=166
        userfaultfd=323 pread64=17 pwrite64=18 syncfs=306
    """


class _Arm64(Architecture):
    name, machine = "arm64", "aarch64"
    aliases = ()
    variants = ("v8", "8")
    kernel_media_type = "application/vnd.formation.kernel.v1.arm64-image"
    console = "ttyAMA0"
    loader = "ld-linux-aarch64.so.1"
    qemu_package = "qemu-system-arm"
    audit_number = 0xC000_00B7
    _call_numbers = """
        acct=89 add_key=217 bpf=280 clock_settime=112 clone=220 connect=203 delete_module=106 fchmod=52 fchmodat=53
        finit_module=273 init_module=105 kexec_file_load=294 kexec_load=104 keyctl=219 mknodat=33 mount=40
        open_by_handle_at=265 openat=56 perf_event_open=241 pivot_root=41 quotactl=60 reboot=142 recvfrom=207
        request_key=218 seccomp=277 sendto=206 set_mempolicy=237 setgroups=159 setns=268 settimeofday=170 socket=198
        socketpair=199 swapoff=225 swapon=224 syslog=116 umount2=39 userfaultfd=282 pread64=67 pwrite64=68 syncfs=267
    """


AMD64: Architecture = _Amd64()
"""Also the architecture of every image, VM and node that does not name one."""
ARM64: Architecture = _Arm64()
ARCHITECTURES = (AMD64, ARM64)


def find_architecture(name: str) -> Architecture | None:
    """Return the architecture that has this name in any spelling; None if it is not supported."""
    return next((each for each in ARCHITECTURES if name.lower() in (each.name, each.machine, *each.aliases)), None)


def _find_host() -> Architecture | None:
    # The 32-bit Raspberry Pi OS has a 64-bit kernel.
    return find_architecture(os.uname().machine) if hasattr(os, "uname") and sys.maxsize > 2**32 else None


HOST = _find_host()
"""This machine's architecture; None if it is not supported."""
NATIVE = HOST or AMD64
"""The architecture of the guests and images that this machine handles by default."""


def host_architecture() -> Architecture:
    """Return this machine's architecture, for a system call. Raises OSError if it is not supported."""
    if HOST is None:
        raise OSError(0, f"this needs a 64-bit system on {' or '.join(each.machine for each in ARCHITECTURES)}")
    return HOST
