"""`formation vm cp`: its arguments, and a guest to copy to or from, even if its VM is stopped."""

from __future__ import annotations

import posixpath
import time
from collections.abc import Collection, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

from formation.api.vms import ShownVm
from formation.cli.actions.progress import Progress
from formation.cli.framework.context import Cli
from formation.cli.guest.exec import run_in_guest
from formation.client.vms.condition import label_of
from formation.client.vms.guest import Guest
from formation.core.model.guest_path import is_at_or_below
from formation.core.own_names import own_name


@dataclass(frozen=True, slots=True)
class GuestPath:
    """A path in a guest, written `VM:PATH`."""

    vm: str
    path: str


def parse_copy_path(text: str) -> GuestPath | Path:
    """Parse `VM:PATH` as a guest path and anything else as a local path. A local name with a colon is written `./a:b`."""
    vm, colon, path = text.partition(":")
    if not colon or "/" in vm or not vm:
        return Path(text)
    return GuestPath(vm, path or ".")


def running_guest(cli: Cli, vm_id: str, *, user: str = "") -> Guest:
    """Return the guest of a VM that runs commands."""
    return Guest(connect=partial(run_in_guest, cli, vm_id), note=cli.out.remark, user=user)


@contextmanager
def opened_guest(cli: Cli, vm: ShownVm, *, user: str = "", paths: Collection[str] = ()) -> Iterator[Guest]:
    """Yield a VM's guest, to work on `paths`. One that is not running is booted without its service, and stopped again."""
    vm_id, started_s = vm["vm_id"], time.monotonic()
    with ExitStack() as stack:
        if vm["phase"] not in ("running", "paused") or vm["spec"].get("job") or vm["spec"].get("desired") == "stopped":
            from formation.client.vms.commands import has_one_off
            from formation.client.vms.maintenance import opened

            with Progress(cli.out) as progress:
                stack.enter_context(
                    opened(
                        cli.client,
                        cli.signer(),
                        vm_id,
                        on_tick=lambda _: progress.tick(f"{own_name(label_of(vm))} to boot", started_s),
                        is_in_use=partial(has_one_off, running_guest(cli, vm_id)),
                    )
                )
        yield replace(running_guest(cli, vm_id, user=user), is_confined=any(_has_system_path(vm, path) for path in paths))


def _has_system_path(vm: ShownVm, path: str) -> bool:
    """Whether a path is in or above one of the host's. Only the container has those, because its runtime is root there."""
    mounts = (vm["spec"].get("guest") or {}).get("on_host", {}).get("mounts", ())
    path = posixpath.normpath("/" + path.lstrip("/"))
    return any(is_at_or_below(path, each["path"]) or is_at_or_below(each["path"], path) for each in mounts)
