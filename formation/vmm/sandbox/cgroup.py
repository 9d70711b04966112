"""A VM's cgroup (version 2): limits its resources and kills all of its processes.

The guard loads this module at every VM start, so it imports only cheap standard modules. The cgroup is named after the VM and
the node's directory, so it can be found without a record. Limits that the kernel does not support are skipped; `find_groups`
logs them once.

The VM's cgroup holds no processes itself; the hypervisor runs in its child `vm`. Under systemd it is a delegated scope, and the
guard moves itself to a second child, `guard`. Otherwise root creates the cgroup and the guard removes it on exit.

On the host, the app has the child `app`. The egress rules must not apply to its own connections, so `helpers` takes the place
of the VM's cgroup for the sandboxed processes.
"""

import os
import time

MEMBER = "vm"
APP, HELPERS = "app", "helpers"
_GUARD = "guard"
# Retries when another VM's exit removes the parent cgroup concurrently.
_MAKE_COUNT_MAX = 10
_CONTROLLERS_DEADLINE_S = 5.0
_CONTROLLERS_POLL_S = 0.01
_CONTROLLERS = ("memory", "pids", "cpu", "io")


def create_cgroup(place: str, limits: "list[str]", *, is_scope: bool) -> None:
    """Create a VM's cgroup, or the children of its systemd scope. Runs in the guard, and raises `OSError`.

    Args:
      limits: control files with values, such as `pids.max=300`.
      is_scope: systemd created the cgroup, and this process is in it.
    """
    if is_scope:
        _wait_for_controllers(place)
        os.mkdir(f"{place}/{_GUARD}")
        join(place, _GUARD)
    _make(f"{place}/{MEMBER}")
    at, above = place, []
    while os.path.exists(f"{at}/cgroup.subtree_control"):
        above.append(at)
        at = os.path.dirname(at)
    for group in [place] if is_scope else reversed(above):
        _write(f"{group}/cgroup.subtree_control", " ".join(f"+{name}" for name in _offered(group)))
    _set_limits(f"{place}/{MEMBER}", limits)


def add_child(parent: str, name: str, limits: "list[str]") -> None:
    """Create a further cgroup below one that has no processes. Raises `OSError`."""
    _write(f"{parent}/cgroup.subtree_control", " ".join(f"+{each}" for each in _offered(parent)))
    os.mkdir(f"{parent}/{name}")
    _set_limits(f"{parent}/{name}", limits)


def _set_limits(group: str, limits: "list[str]") -> None:
    for limit in limits:
        name, _, value = limit.partition("=")
        if os.path.exists(f"{group}/{name}"):
            _write(f"{group}/{name}", value)


def _offered(group: str) -> "list[str]":
    """Return the controllers that we use and that the cgroup offers."""
    with open(f"{group}/cgroup.controllers") as file:
        offered = file.read().split()
    return [name for name in _CONTROLLERS if name in offered]


def _wait_for_controllers(place: str) -> None:
    """Wait out systemd briefly disabling controllers when another scope exits, which would silently drop limits."""
    deadline = time.monotonic() + _CONTROLLERS_DEADLINE_S
    while _offered(place) != _offered(os.path.dirname(place)):
        if time.monotonic() > deadline:
            raise OSError(0, "systemd did not delegate all cgroup controllers to the VM's scope")
        time.sleep(_CONTROLLERS_POLL_S)


def _make(group: str) -> None:
    for left in reversed(range(_MAKE_COUNT_MAX)):
        try:
            os.makedirs(group, exist_ok=True)
            return
        except FileNotFoundError:
            # Another VM's exit has just removed the empty parent.
            if not left:
                raise


def join(place: str, member: str = MEMBER) -> None:
    """Move this process into a child of the cgroup. Raises `OSError`."""
    with open(f"{place}/{member}/cgroup.procs", "w") as file:
        file.write("0")


def limit(place: str, limits: "dict[str, str]", member: str = MEMBER) -> None:
    """Change the limits of a running VM. Does nothing if it has exited."""
    for name, value in limits.items():
        _try_to_write(f"{place}/{member}/{name}", value)


def kill(place: str) -> None:
    """Kill every process in a VM's cgroup, if the cgroup exists."""
    _try_to_write(f"{place}/cgroup.kill", "1")


def is_populated(group: str) -> bool:
    """Whether a cgroup or one below it has a process."""
    try:
        with open(f"{group}/cgroup.events") as file:
            return "populated 1" in file.read()
    except OSError:
        return False


def remove_cgroup(place: str) -> bool:
    """Remove an empty cgroup, and its parent if that becomes empty. Returns whether the cgroup is gone."""
    if not os.path.isdir(place):
        return True
    if is_populated(place):
        return False
    try:
        for group, _, _ in os.walk(place, topdown=False):
            os.rmdir(group)
        os.rmdir(os.path.dirname(place))
    except FileNotFoundError:
        return True
    except OSError:
        return not os.path.isdir(place)  # If it exists, it still has processes.
    return True


def _write(path: str, text: str) -> None:
    with open(path, "w") as file:
        file.write(text)


def _try_to_write(path: str, text: str) -> None:
    try:
        _write(path, text)
    except OSError:
        pass
