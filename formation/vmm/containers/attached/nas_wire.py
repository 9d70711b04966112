"""The request and the response of `agent nas mount`. Pure.

A status is public, so it repeats neither a guest's text nor anything that could be a part of a password.
"""

from __future__ import annotations

import errno
import os
import re
from collections.abc import Sequence
from dataclasses import dataclass

from formation.core.errors import UsageError
from formation.core.model.workload.host.attached import NFS_VERSION, NasMount, NasVolume
from formation.core.model.workload.reasons import NAS_VOLUME, REFUSED
from formation.pack.guest import encode_list

RETRY_S = 5.0
# A NAS that is still booting refuses its exports too.
REFUSED_RETRY_S = 30.0
# A NAS blocks an address after a few failed logins in a few minutes.
LOGIN_RETRY_S = 300.0
# CIFS gives up on a silent server after three of these intervals, by default after three minutes. A stop has to wait for that.
_ECHO_INTERVAL_S = 15

_FAILURE = re.compile(rb"(connect|kernel|option|mount|attach|subpath) (\d{1,3})\n")
_DENIED = (errno.EACCES, errno.EPERM, errno.EKEYEXPIRED, errno.EKEYREVOKED)
_SILENT = (errno.ETIMEDOUT, errno.EHOSTDOWN, errno.EAGAIN, errno.ECONNREFUSED, errno.ECONNRESET, errno.ENETUNREACH)


@dataclass(frozen=True, slots=True)
class Obstacle:
    """Why a container cannot have one of its volumes now."""

    text: str
    """It continues `waiting for`."""
    retry_s: float = RETRY_S


def absent(volume: NasVolume, why: str) -> Obstacle:
    """Return an obstacle that may end by itself."""
    return Obstacle(f"{NAS_VOLUME}{volume.name}: {why}")


def stated_mount_port(options: Sequence[str]) -> int:
    """Return the port that the option `mountport` names; 0 if there is none."""
    ports = [int(found[1]) for each in options if (found := re.fullmatch("mountport=([0-9]{1,5})", each))]
    return ports[-1] if ports else 0


def mount_request(volume: NasVolume, options: Sequence[str], *, address: str, mount_port: int, is_sealed: bool) -> bytes:
    """Encode the input of the command. The user's options come first, so that ours override them. Raises `UsageError`."""
    if any("\0" in each for each in options):
        raise UsageError("one of its options contains a NUL character")
    own = [f"source={volume.source}", f"addr={address}", *(["ro"] if is_sealed else [])]
    if volume.protocol != "cifs" and not any(map(NFS_VERSION.fullmatch, options)):
        # Only mount(2) has a default.
        own.append(f"vers={volume.protocol[-1]}")
    if volume.protocol == "nfs3":
        # Its lock protocol needs connections from the server to the client.
        own += ["nolock", f"port={volume.port}", f"mountport={mount_port}", "mountproto=tcp"]
    if volume.protocol == "cifs" and not any(each.startswith("echo_interval=") for each in options):
        own.append(f"echo_interval={_ECHO_INTERVAL_S}")
    kind = volume.protocol.removesuffix("3")
    return encode_list([kind, address, str(volume.port), "overlay" if is_sealed else "", *options, *own])


def explain(
    output: bytes, mount: NasMount, options: Sequence[str], *, has_low_ports: bool, is_on_host: bool = False
) -> Obstacle:
    """Interpret the untrusted output of a command that has failed."""
    volume, found = mount.volume, _FAILURE.fullmatch(output)
    step, number = (found[1].decode(), int(found[2])) if found else ("kernel", 0)
    if step == "kernel" and is_on_host:
        module = "cifs" if volume.protocol == "cifs" else "nfs"
        return _refused(volume, f"the host's kernel has no module {module}; install that, or run formation up --in-vm")
    if step == "kernel":
        return absent(volume, "its app VM has no driver for it; run formation up, or restart that VM")
    if step == "connect":
        return absent(volume, f"{volume.server} does not respond on port {volume.port}")
    if step == "option":
        return _refused(volume, f"the kernel rejects {_option_name(options, number)}")
    if number in _SILENT:
        return absent(volume, f"{volume.server} accepts connections, but the mount has not finished")
    if step == "subpath":
        return _refused(volume, f"cannot open {mount.subpath} in {volume.source}: {os.strerror(number)}")
    if step == "attach":
        return absent(volume, f"its app VM cannot attach it: {os.strerror(number)}")
    return _explain_server(volume, number, has_low_ports=has_low_ports)


def _explain_server(volume: NasVolume, number: int, *, has_low_ports: bool) -> Obstacle:
    if volume.protocol == "cifs" and number in _DENIED:
        retry = f"it is tried every {LOGIN_RETRY_S / 60:.0f} minutes, and at a restart"
        return _refused(volume, f"{volume.source} rejects the user name or the password; {retry}", LOGIN_RETRY_S)
    if volume.protocol == "cifs" and number == errno.ENOENT:
        return _refused(volume, f"{volume.server} has no share or directory {volume.export[1:]}")
    if number in (*_DENIED, errno.ENOENT):
        ports = "" if has_low_ports else ", which needs the export option `insecure` because it cannot use ports below 1024"
        return _refused(volume, f"{volume.server} does not export {volume.export} to this node{ports}")
    if number in (errno.EPROTONOSUPPORT, errno.EOPNOTSUPP):
        return _refused(volume, f"{volume.server} does not support this version of the protocol; set another `vers` in `o`")
    if number == errno.EINVAL:
        return _refused(volume, f"its options contradict each other, or do not suit {volume.server}")
    return absent(volume, f"cannot mount {volume.source}: {os.strerror(number)}")


def _refused(volume: NasVolume, why: str, retry_s: float = REFUSED_RETRY_S) -> Obstacle:
    return Obstacle(f"{NAS_VOLUME}{volume.name}{REFUSED}{why}", retry_s)


def _option_name(options: Sequence[str], index: int) -> str:
    if index >= len(options):
        return "its device"
    if any("pass" in each.lower() or "%" in each for each in options[: index + 1]):
        return "its password or a later option; write a comma in a password twice"
    return f"its option {options[index].partition('=')[0][:40]!r}"
