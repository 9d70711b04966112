"""Derives the names in an account from the names in a Compose file.

These functions decide which volume a service gets, so their results must never change between releases. Each depends only on
its arguments, and different arguments give different names: a name that is not kept as it is ends with a digest. The
exception is `network_name`, whose collisions `network_table` resolves.
"""

from __future__ import annotations

import base64
import hashlib
import re
from collections.abc import Collection

from formation.core.errors import ConflictError
from formation.core.ids import is_vm_id
from formation.core.model.vm_networks import ANY, DEFAULT_NETWORK, NETWORK_NAME_LENGTH_MAX
from formation.core.model.workload.docker_names import DOCKER_NAME_LENGTH_MAX
from formation.core.own_names import APP_VM_SUFFIX
from formation.core.spec import ROOT_DISK, VOLUME_NAME_LENGTH_MAX

APP_NAME_LENGTH_MAX = 40
# A DNS label has 63 characters, and a stand-in adds `-next`.
VM_NAME_LENGTH_MAX = 58
# 30 bits: a collision among an account's thousand volumes has a chance below 1 in 2,000, and needs equal prefixes too.
_DIGEST_LENGTH = 6
_PLAIN = re.compile(r"[a-z0-9]+(-[a-z0-9]+)*")
_DATA_VOLUME = re.compile(r"[a-z0-9-]{1,4}--[a-z0-9-]+-[a-z2-7]{6}")
_CONVERTED_NETWORK = re.compile(r"[a-z0-9][a-z0-9-]*(--[a-z0-9-]*[a-z0-9]|-[a-z2-7]{6})")


def slug(text: str) -> str:
    """Return `text` in lower case, with one hyphen for each run of characters that a DNS label cannot have."""
    return re.sub(r"[^a-z0-9]+", "-", text.lower()).strip("-")


def app_label(project: str) -> str:
    """Return the app's name for a Compose project's name."""
    name = slug(project)
    return name if 0 < len(name) <= APP_NAME_LENGTH_MAX else _digested(name, project, APP_NAME_LENGTH_MAX)


def vm_name(app: str, service: str, *, is_ambiguous: bool = False) -> str:
    """Return the name of a service's VM.

    Args:
      is_ambiguous: another service of the app has the same slug.
    """
    name = f"{app}-{slug(service)}"
    is_usable = slug(service) and len(name) <= VM_NAME_LENGTH_MAX and not is_vm_id(name)
    return (
        name if is_usable and (service == slug(service) or not is_ambiguous) else _digested(name, service, VM_NAME_LENGTH_MAX)
    )


def app_vm_name(app: str) -> str:
    """Return the name of an app VM. No service's VM has two hyphens in a row."""
    return app + APP_VM_SUFFIX


def volume_name(docker_name: str) -> str:
    """Return the name of the volume that Docker would call `docker_name`, which is `APP_KEY` unless the file sets `name`.

    Another app can therefore refer to the volume as it would in Docker.
    """
    app, _, key = docker_name.partition("_")
    # With a hyphen in the app's name, `a-b` with `c` would equal `a` with `b-c`.
    name = f"{app}-{key}" if key and "-" not in app else docker_name
    if _PLAIN.fullmatch(name) and len(name) <= VOLUME_NAME_LENGTH_MAX and name != ROOT_DISK:
        return name
    return _digested(_abbreviated(docker_name, VOLUME_NAME_LENGTH_MAX), docker_name, VOLUME_NAME_LENGTH_MAX)


def volume_name_candidates(docker_name: str) -> tuple[str, ...]:
    """Return the names that a volume with this name in Docker may have.

    An app's own volume is named after the app's label and not after its project, whose name may end at any underscore.
    """
    ends = (found.start() for found in re.finditer("_", docker_name[:DOCKER_NAME_LENGTH_MAX]))
    of_apps = (volume_name(app_label(docker_name[:end]) + docker_name[end:]) for end in ends)
    return tuple(dict.fromkeys((volume_name(docker_name), *of_apps)))


def find_volume_name(given: str, existing: Collection[str]) -> str | None:
    """Return the existing volume with a name, here or in Docker. Raises ConflictError if that is ambiguous."""
    found = [given] if given in existing else [name for name in volume_name_candidates(given) if name in existing]
    if len(found) > 1:
        raise ConflictError(f"several volumes are called {given[:64]!r} in Docker", hint=f"name one of {', '.join(found)}")
    return found[0] if found else None


def path_volume_name(app: str, source: str) -> str:
    """Return the name of the volume that replaces a host path, or a part of a named volume."""
    return _digested(f"{app[:6]}-{_last_part(source)}", f"{app}\0path\0{source}", VOLUME_NAME_LENGTH_MAX)


def data_volume_name(app: str, source: str) -> str:
    """Return the name of the volume for a path's data. No other volume of an app has two hyphens in a row."""
    prefix = f"{slug(app)[:4].rstrip('-')}--"
    return prefix + _digested(_last_part(source), f"{app}\0data\0{source}", VOLUME_NAME_LENGTH_MAX - len(prefix))


def is_data_volume(name: str) -> bool:
    """Whether a name is one of `data_volume_name`."""
    return _DATA_VOLUME.fullmatch(name) is not None


def data_file_name(source: str) -> str:
    """Return the name of a single file in the volume that has all those of its service."""
    return _digested(_last_part(source), source, VM_NAME_LENGTH_MAX)


def anonymous_volume_name(app: str, service: str, guest_path: str) -> str:
    """Return the name of the volume for a mount without a source, or for a `VOLUME` of the service's image."""
    identity = f"{app}\0anonymous\0{service}\0{guest_path.rstrip('/')}"
    return _digested(f"{app[:6]}-{service}", identity, VOLUME_NAME_LENGTH_MAX)


def network_name(docker_name: str) -> str:
    """Return the name of the network that Docker would call `docker_name`: `APP` for `APP_default`, else `APP--KEY`."""
    app, _, key = docker_name.partition("_")
    is_plain = _PLAIN.fullmatch(app) and (docker_name == app or _PLAIN.fullmatch(key))
    name = app if key in ("", "default") else f"{app}--{key}"
    # An app that is called `default` must not join the account's own network.
    is_reserved = name == ANY or is_vm_id(name) or (name == DEFAULT_NETWORK and key)
    if is_plain and len(name) <= NETWORK_NAME_LENGTH_MAX and not is_reserved:
        return name
    return spare_network_name(docker_name)


def spare_network_name(docker_name: str, attempt: int = 0) -> str:
    """Return a name for a network whose `network_name` is taken."""
    readable = _abbreviated(docker_name.removesuffix("_default"), NETWORK_NAME_LENGTH_MAX)
    return _digested(readable, docker_name + "\0" * attempt, NETWORK_NAME_LENGTH_MAX)


def is_converted_network_name(name: str) -> bool:
    """Whether `network_name` may have made this of a name with an underscore, a capital or too many characters."""
    return len(name) <= NETWORK_NAME_LENGTH_MAX and _CONVERTED_NETWORK.fullmatch(name) is not None


def _abbreviated(docker_name: str, length_max: int) -> str:
    """Shorten the app's part of `APP_KEY` first, because the key tells the app's volumes and networks apart."""
    app, _, key = docker_name.partition("_")
    return f"{app[: max(4, length_max - _DIGEST_LENGTH - len(key) - 2)]}-{key}" if key else app


def _last_part(path: str) -> str:
    return path.rstrip("/").rpartition("/")[2]


def _digested(readable: str, identity: str, length_max: int) -> str:
    digest = base64.b32encode(hashlib.sha256(identity.encode(errors="backslashreplace")).digest()).decode().lower()
    prefix = slug(readable)[: length_max - _DIGEST_LENGTH - 1].rstrip("-") or "x"
    return f"{prefix}-{digest[:_DIGEST_LENGTH]}"
