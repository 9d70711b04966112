"""Ages a cluster, and measures what its nodes keep. Each day lasts a minute, and the clock skips the rest."""

import json
import re
import sys
from collections import Counter, deque
from contextlib import contextmanager
from contextvars import ContextVar

import trio

from formation.node.features.notifications.notifier import Destination
from tests.sim.nodes.guest import PORT
from tests.sim.nodes.inbox import claim
from tests.unit.node.nodes import USER

DAY_S, AWAKE_S = 24 * 3600, 30
ROUTES = (
    "/v1/overview",
    "/v1/status",
    "/v1/vms",
    "/v1/apps",
    "/v1/nodes",
    "/v1/volumes",
    "/v1/backups",
    "/v1/usage",
    "/metrics",
)
IS_COUNTED = ContextVar("is_counted", default=False)
_CONTAINERS = (dict, list, set, frozenset, tuple, deque)


async def deploy(world, user, name, version=0):
    service = {
        "image": "example.org/service",
        "environment": {"SERVICE": name, "VERSION": str(version), "START_S": "0"},
        "expose": [PORT],
        "volumes": ["data:/data"],
        "x-formation": {"failover": "off", "hostname": f"{name}.example.org", "port": PORT},
    }
    (directory := world.folder / "apps" / name).mkdir(parents=True, exist_ok=True)
    (directory / "compose.yaml").write_text(json.dumps({"services": {name: service}, "volumes": {"data": {}}}))
    # All simulated projects have the same origin, so each new app looks like a renamed one.
    await user._terminal.run(lambda cloud: cloud.apps.apply(cloud.apps.plan(directory, environ={}), yes=True), 0)


async def move_in(world, user, app_count, **schedule):
    await world.found()
    for node in world.running.values():
        await claim(node)
    await world[0].notifier.add(USER.account_id, Destination(url="ntfy://inbox.invalid/topic"))
    for number in range(app_count):
        await deploy(world, user, f"app{number}")
    await user._terminal.run(lambda cloud: cloud.backups.targets.add("usb", str(world.folder / "usb"), **schedule), 0)


async def live_a_day(world, user, day):
    """Every app writes and is backed up, one is updated, one crashes, and the nodes lose their connection for a moment."""
    for process in world.processes():
        process.rows[:] = [day]
    trio.lowlevel.current_clock().skip(DAY_S)
    await trio.sleep(AWAKE_S)
    await deploy(world, user, "app0", day)
    for process in world.processes("app1"):
        process.crash("it ran out of luck")
    world.partition(0)
    await trio.sleep(2)
    world.partition()
    await trio.sleep(10)


async def measure(world):
    """Return the entries of containers, the files and their bytes, and the executed lines of queries, by node and name."""
    sizes = Counter()
    for index, node in world.running.items():
        found = container_sizes(node) + file_sizes(node.settings.data_dir) + await query_costs(world, index)
        sizes.update({f"n{index} {name}": size for name, size in found.items()})
    return sizes + Counter(tasks=trio.lowlevel.current_statistics().tasks_living)


def container_sizes(root):
    """Count the entries of all containers that the product's objects reach, by the attribute that holds them."""
    sizes, seen, queue = Counter(), set(), deque([("", root)])
    while queue:
        name, value = queue.popleft()
        if id(value) in seen:
            continue
        seen.add(id(value))
        module = type(value).__module__
        if isinstance(value, _CONTAINERS):
            sizes[name] += len(value)
            queue.extend((name, each) for each in (value.values() if isinstance(value, dict) else value))
        elif _is_product(module):
            slots = (slot for base in type(value).__mro__ for slot in getattr(base, "__slots__", ()))
            is_record = hasattr(value, "__struct_fields__")
            for field in (*getattr(value, "__dict__", ()), *slots):
                queue.append((name if is_record else f"{type(value).__name__}.{field}", getattr(value, field, None)))
        elif callable(value):
            queue.extend((name, getattr(value, link, None)) for link in ("__self__", "func", "args"))
    return sizes


def _is_product(module):
    return module.startswith("formation.") and not module.startswith("formation.testing")


def file_sizes(directory):
    sizes = Counter()
    for path in directory.rglob("*"):
        if path.is_file():
            name = re.sub(r"[^/.]*\d[^/.]*|\b[a-f]{1,2}(?=/)|vm_\w+", "*", str(path.relative_to(directory)))
            sizes.update({f"files {name}": 1, f"KiB {name}": path.stat().st_size / 1024})
    return sizes


async def query_costs(world, index):
    client, costs = world.client(index), Counter()
    for path in ROUTES:
        await client.get(path)
        with counting_lines(costs, f"lines {path}"):
            assert (await client.get(path)).status == 200
    with counting_lines(costs, "lines doctor"):
        world[index].diagnostics.check()
    return costs


@contextmanager
def counting_lines(costs, name):
    """Count the product's lines that this block runs. Unlike its duration, that is the same on every machine."""

    def count(frame, *_):
        if IS_COUNTED.get() and _is_product(frame.f_globals.get("__name__", "")):
            costs[name] += 1
            return count
        return None

    token, before = IS_COUNTED.set(True), sys.gettrace()
    sys.settrace(count)
    try:
        yield
    finally:
        sys.settrace(before)
        IS_COUNTED.reset(token)
