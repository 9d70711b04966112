"""A real sshd on loopback, with keys and a configuration of its own, and an `ssh` that is configured for it."""

from __future__ import annotations

import getpass
import os
import platform
import shutil
import socket
import subprocess
import time
from collections.abc import Callable
from pathlib import Path

from tests.debian_packages import prefix_once, run, unpack


def sshd_prefix() -> Path:
    """Return the directory with the unpacked OpenSSH of the host's Debian release."""
    suite = platform.freedesktop_os_release()["VERSION_CODENAME"] if os.path.exists("/etc/debian_version") else ""
    suite = suite if suite in ("bookworm", "trixie") else "bookworm"
    packages = ("openssh-server", "openssh-client", "libwrap0", "libnsl2", *(["libwtmpdb0"] if suite == "trixie" else []))
    return prefix_once("sshd", "usr/sbin/sshd", lambda into: unpack(suite, *packages, into=into, has_dependencies=False))


def sshd_command(prefix: Path, directory: Path, *arguments: str) -> list[str]:
    """Return the command that runs that server. As root, it has a /run of its own, which holds 1 MiB."""
    libraries = ":".join(str(path.parent) for path in prefix.rglob("libwrap.so.0"))
    command = ["env", f"LD_LIBRARY_PATH={libraries}", str(prefix / "usr/sbin/sshd"), *arguments]
    if (session := prefix / "usr/lib/openssh/sshd-session").exists():
        command += (
            f"-oSshdSessionPath={session}",
            f"-oSshdAuthPath={session.with_name('sshd-auth')}",
            "-oPerSourcePenalties=no",
        )
    if os.geteuid() != 0:
        return command
    # As root, sshd needs a user and a directory, which exist only in its own mount namespace.
    (directory / "passwd").write_text(Path("/etc/passwd").read_text() + "sshd:x:65533:65534::/run/sshd:/bin/false\n")
    script = (
        f"mount -t tmpfs -o mode=755,size=1M none /run && mkdir /run/sshd && mount --bind {directory}/passwd /etc/passwd && "
        '{ [ ! -d /etc/formation ] || mount -t tmpfs none /etc/formation; } && exec "$@"'
    )
    return [str(shutil.which("unshare")), "--mount", "sh", "-c", script, "sh", *command]


def wait_until(condition: Callable[[], object], what: str) -> None:
    deadline_s = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < deadline_s, f"timed out: {what}"
        time.sleep(0.02)


class SshServer:
    """The host `pi`. It forbids forwarding, shows a banner, and has a noisy shell without `formation` on its PATH."""

    def __init__(self, prefix: Path, directory: Path) -> None:
        self.directory, self.home, self.log = directory, directory / "pi", directory / "sshd.log"
        (directory / "bin").mkdir(parents=True)
        self.home.mkdir()
        for name in ("host", "user", "stranger"):
            run(prefix / "usr/bin/ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", directory / name)
        with socket.create_server(("127.0.0.1", 0)) as probe:
            self.port = probe.getsockname()[1]
        (directory / "banner").write_text("Authorised users only\n")
        self.start_up = directory / "start-up"
        """What the login's shell runs first."""
        self.start_up.write_text("printf 'Welcome!\\nno newline'; echo grumble >&2\n")
        home = f"HOME={self.home} XDG_CONFIG_HOME={self.home}/.config XDG_RUNTIME_DIR={self.home}/run"
        (directory / "sshd_config").write_text(
            f"ListenAddress 127.0.0.1:{self.port}\nHostKey {directory}/host\nAuthorizedKeysFile {directory}/user.pub\n"
            f"PidFile none\nStrictModes no\nPasswordAuthentication no\nKbdInteractiveAuthentication no\nDisableForwarding yes\n"
            f"Banner {directory}/banner\nPermitUserRC no\nSetEnv {home}\n"
            f'ForceCommand . {self.start_up}; eval "$SSH_ORIGINAL_COMMAND"\n'
        )
        (directory / "known_hosts").write_text(f"pi {(directory / 'host.pub').read_text()}")
        (directory / "ssh_config").write_text(
            f"Host stranger\n IdentityFile {directory}/stranger\nHost unknown\n HostKeyAlias unknown\n"
            f"Host * !stranger\n IdentityFile {directory}/user\n"
            f"Host *\n HostName 127.0.0.1\n Port {self.port}\n User {getpass.getuser()}\n HostKeyAlias pi\n"
            f" UserKnownHostsFile {directory}/known_hosts\n StrictHostKeyChecking yes\n KexAlgorithms curve25519-sha256\n"
            " IdentitiesOnly yes\n RequestTTY force\n RemoteCommand tmux attach\n"
        )
        # ssh finds ~/.ssh through the user database, whatever HOME is.
        (directory / "bin/ssh").write_text(f'#!/bin/sh\nexec {prefix}/usr/bin/ssh -F {directory}/ssh_config "$@"\n')
        (directory / "bin/ssh").chmod(0o755)
        self.path = f"{directory}/bin:{os.environ['PATH']}"
        """A PATH with that `ssh`."""
        command = sshd_command(prefix, directory, "-D", "-f", str(directory / "sshd_config"), "-E", str(self.log))
        self.log.touch()
        self._process = subprocess.Popen(command, stdin=subprocess.DEVNULL)
        wait_until(lambda: "Server listening" in self.log.read_text() or self._process.poll() is not None, "sshd listens")
        assert self._process.poll() is None, self.log.read_text()

    @property
    def login_count(self) -> int:
        return self.log.read_text().count("Accepted publickey")

    def clients(self) -> list[int]:
        """The running ssh processes that use this server's configuration."""
        found = []
        for path in Path("/proc").glob("[0-9]*/cmdline"):
            try:
                found += [int(path.parent.name)] if f"\0{self.directory}/ssh_config\0".encode() in path.read_bytes() else []
            except OSError:
                continue
        return found

    def close(self) -> None:
        self._process.terminate()
        self._process.wait()
