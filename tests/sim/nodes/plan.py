"""Draws a run from a seed: the cluster, the app and the episodes. The product has no influence on what is drawn."""

import random
from dataclasses import dataclass, replace

from tests.sim.nodes.guest import HEALTH_PROGRAM, PORT

APP = "shop"
# (nodes, voters) -> weight. Most users have one or two machines.
SIZES = {(1, 1): 7, (2, 1): 5, (2, 2): 1, (3, 3): 5, (4, 3): 1, (4, 4): 1}
ACTIONS = ("", "update", "update", "break_update", "interrupt_up", "roll_back", "sleep", "run_job", "restore", "redeploy")
CLUSTER_ACTIONS = ("move", "move", "move_stopped", "drain", "recover")
SERVICE_FAULTS = ("slow_start", "crash_service", "hang_service", "crash_vm")
FAULTS = (*SERVICE_FAULTS, "kill", "kill", "cut_power", "cut_power", "black_out", "fill_disk", "shift_clock")
CLUSTER_FAULTS = ("partition", "partition", "kill_others", "cut_power", "destroy")
# The longest outlasts a lease with the default failover.
LENGTHS_S = {1: 20, 8: 30, 35: 35, 70: 12, 180: 2, 330: 1}
# Smaller seeds give each service its own VM, so that those of regressions and mutations keep their meaning.
FIRST_APP_VM_SEED = 10_000_000
FIRST_EARLY_START_SEED = 20_000_000
FIRST_RECOVERY_SEED = 30_000_000
FIRST_ON_HOST_SEED = 40_000_000
RACE_COUNT = 5
TASK_ERROR_COUNT = 12


@dataclass(frozen=True, kw_only=True)
class Fault:
    kind: str
    service: str
    """The fault hits this service, or its machine."""
    is_elsewhere: bool
    """It hits a random machine instead."""
    after_events: int
    """It begins after this many lines of the trace, which is when something is under way."""
    length_s: int


@dataclass(frozen=True, kw_only=True)
class Episode:
    """A user action and the faults that overlap it."""

    action: str
    service: str
    faults: tuple[Fault, ...]
    rest_s: int


@dataclass(frozen=True, kw_only=True)
class Plan:
    seed: int
    node_count: int
    voter_count: int
    services: dict
    """As in a Compose file."""
    stateful: tuple[str, ...]
    quiet: tuple[str, ...]
    """The services without requests until their first update."""
    episodes: tuple[Episode, ...]
    sync_slowdown: int
    """Stretches the pause between idle anti-entropy rounds, which are a fifth of a run's cost."""
    liar: tuple[int, str] | None = None
    """A member, and the old version that it advertises."""
    arm: tuple[int, ...] = ()
    """The machines that offer arm64. Each architecture has two, so that the loss of one strands nothing."""
    has_ticking_clock: bool = False
    starts_early: bool = False
    ends_with_loss: bool = False
    """Whether `formation recover` is its only ending."""
    on_host: tuple[int, ...] = ()
    """The machines that allow the app on their kernel. The others run it in a VM."""
    run_s_max: float = 4000
    """This is far longer than all faults, timeouts and checks of a drawn plan."""


def draw_plan(seed):
    rng = random.Random(f"plan {seed}")
    node_count, voter_count = _weighted(rng, SIZES)
    services = _draw_services(rng, failover_chance=0.75 if voter_count > 2 else 0.5)
    if random.Random(f"policy {seed}").random() < 0.5 and "replicas" not in services["web"]["x-formation"]:
        services["web"]["x-formation"] |= {} if services["web"]["volumes"] else {"when_cut_off": "stop"}
    actions, faults = ACTIONS + CLUSTER_ACTIONS * (node_count > 1), FAULTS + CLUSTER_FAULTS * (node_count - 1)
    episodes = [_draw_episode(rng, "up", rng.choices(faults, k=rng.random() < 0.15))]
    for action in rng.choices(actions, k=rng.randint(2, 3)):
        kinds = rng.choices(CLUSTER_FAULTS if action == "recover" else faults, k=rng.choice((not action, 1, 1, 1, 2)))
        episodes.append(_draw_episode(rng, action, kinds))
    if seed % 5 == 4:
        episodes[1:] = (_draw_race(rng, node_count) for _ in range(RACE_COUNT))
    if seed % 10 == 8:
        clock_rng = random.Random(f"clock {seed}")
        episodes.insert(-1, _draw_episode(clock_rng, clock_rng.choice(ACTIONS), ["jump_clock"]))
    mode_rng = random.Random(f"modes {seed}")
    if seed % 10 == 6:
        for name in ("db", "web"):
            services[name]["x-formation"]["failover"] = "30s"
        episodes.insert(-1, _draw_starvation(mode_rng))
    if seed % 10 == 7:
        episodes.insert(-1, _draw_task_errors(mode_rng, actions))
    if seed >= FIRST_APP_VM_SEED:
        _share_a_vm(random.Random(f"app vm {seed}"), services)
    if starts_early := FIRST_EARLY_START_SEED <= seed < FIRST_RECOVERY_SEED:
        episodes.insert(1, Episode(action="restore", service="db", faults=(), rest_s=mode_rng.choice((0, 5, 10))))
    on_host = ()
    if seed >= FIRST_ON_HOST_SEED:
        on_host = tuple(index for index in range(node_count) if not index or mode_rng.random() < 0.7)
        episodes.insert(-1, _draw_episode(mode_rng, "change_kernel", mode_rng.choices(faults, k=mode_rng.randint(0, 1))))
        for service in services.values():
            service["x-formation"].pop("sleep_after", None)
    if ends_with_loss := FIRST_RECOVERY_SEED <= seed < FIRST_ON_HOST_SEED:
        episodes = [_without_losses(each) for each in episodes[:2]]
    return Plan(
        on_host=on_host,
        starts_early=starts_early,
        ends_with_loss=ends_with_loss,
        has_ticking_clock=seed % 4 == 2,
        seed=seed,
        node_count=node_count,
        voter_count=voter_count,
        services=services,
        stateful=tuple(name for name, service in services.items() if service.get("volumes")),
        quiet=("web",) * (rng.random() < 0.4),
        episodes=tuple(episodes),
        liar=_draw_liar(random.Random(f"liar {seed}"), node_count),
        arm=(2, 3) * (node_count == 4 and seed % 4 != 2 and not ends_with_loss),
        sync_slowdown=_weighted(rng, {1: 1, 5: 7}),
    )


def _share_a_vm(rng, services):
    """Make containers of the database, the jobs, and mostly the web service. They have the database's policies."""
    db, web = services["db"]["x-formation"], services["web"]["x-formation"]
    has_own_vm = "replicas" in web or rng.random() < 0.1
    policies = {key: db[key] for key in ("failover",) if key in db}
    for name, service in services.items():
        if name != "web" or not has_own_vm:
            own = {
                key: value for key, value in service.get("x-formation", {}).items() if key not in ("failover", "when_cut_off")
            }
            service["x-formation"] = own | policies | {"vm": "shared"}
    if "sleep_after" in web and not has_own_vm:
        services["db"]["x-formation"]["sleep_after"] = web["sleep_after"]


def _without_losses(episode):
    faults = (replace(each, kind="cut_power") if each.kind == "destroy" else each for each in episode.faults)
    return replace(episode, faults=tuple(faults))


def _draw_starvation(rng):
    episode = _draw_episode(rng, rng.choice(("", "", "update")), ["starve"])
    return replace(episode, faults=(replace(episode.faults[0], length_s=rng.choice((120, 120, 300))),))


def _draw_task_errors(rng, actions):
    episode = _draw_episode(rng, rng.choice(actions), ["fail_task"] * TASK_ERROR_COUNT)
    return replace(episode, faults=tuple(replace(fault, length_s=1) for fault in episode.faults))


def _draw_liar(rng, node_count):
    return (
        (rng.randrange(node_count), rng.choice(("0.1.0", "0.1.0", "0.2.0"))) if node_count > 1 and rng.random() < 0.2 else None
    )


def _draw_episode(rng, action, kinds):
    service = rng.choice(("db", "web"))
    faults = tuple(
        Fault(
            kind=kind,
            service=rng.choice((service, service, "db", "web")),
            is_elsewhere=rng.random() < 0.25,
            after_events=rng.randrange(rng.choice((4, 16))),
            length_s=_weighted(rng, LENGTHS_S),
        )
        for kind in kinds
    )
    return Episode(action=action, service=service, faults=faults, rest_s=rng.choice((0, 3, 10, 30)))


def _draw_race(rng, node_count):
    """A short fault of a machine in the first steps of an action, which follows the previous one at once."""
    action = rng.choice(
        ("update", "interrupt_up", "sleep", "restore", "redeploy", *("move", "move", "move_stopped") * (node_count > 1) * 2)
    )
    kind = rng.choice(("kill", "kill", "cut_power", "black_out", "fill_disk", *("partition", "kill_others") * (node_count > 1)))
    episode = _draw_episode(rng, action, [kind])
    fault = replace(episode.faults[0], after_events=rng.randint(1, 7), length_s=rng.choice((1, 1, 6)))
    return replace(episode, faults=(fault,), rest_s=rng.choice((0, 5)))


def _draw_services(rng, *, failover_chance):
    db, web = (
        _draw_server(rng, failover_chance, "db", "data:/data"),
        _draw_server(rng, failover_chance, "web", rng.choice(("", "", "files:/data", "./site:/data"))),
    )
    services = {"db": db, "web": web}
    web["environment"]["WITHOUT_DB"] = rng.choice(("exits", "unhealthy", "works"))
    on_db = {"db": {"condition": "service_healthy" if "healthcheck" in db and rng.random() < 0.7 else "service_started"}}
    web["depends_on"] = dict(on_db) if rng.random() < 0.8 else {}
    if rng.random() < 0.5:
        web["x-formation"] |= {"hostname": "shop.example.org", "port": PORT}
    if not web["volumes"] and rng.random() < 0.3:
        web["x-formation"]["replicas"] = 2
    elif rng.random() < 0.3:
        web["x-formation"]["sleep_after"] = "10s"
    if rng.random() < 0.2:
        services["migrate"] = _service("migrate", start_s=2) | {"depends_on": on_db}
        web["depends_on"]["migrate"] = {"condition": "service_completed_successfully"}
    if rng.random() < 0.25:
        options = {"schedule": "* * * * *", "failover": "20s"}
        services["cron"] = _service("cron", start_s=rng.choice((2, 40))) | {"x-formation": options}
    return services


def _draw_server(rng, failover_chance, name, mount):
    options = {"failover": "20s"} if rng.random() < failover_chance else {}
    if mount and rng.random() < 0.7:
        options["copy_every"] = "10s"
    service = _service(name, start_s=rng.choice((0, 1, 4)))
    service |= {"expose": [PORT], "restart": rng.choice(("always", "on-failure")), "x-formation": options}
    if rng.random() < 0.7:
        service["healthcheck"] = {"test": ["CMD", HEALTH_PROGRAM], "interval": "5s", "timeout": "3s", "retries": 3}
    return service | {"volumes": [mount] if mount else []}


def _service(name, *, start_s):
    return {"image": "example.org/service", "environment": {"SERVICE": name, "VERSION": "0", "START_S": str(start_s)}}


def _weighted(rng, weights):
    return rng.choices(list(weights), list(weights.values()))[0]
