"""Draws a run from a seed: the cluster, the app, one change, and the step at which a fault hits it."""

import random
from dataclasses import dataclass

from tests.sim.nodes.guest import PORT
from tests.sim.nodes.plan import Plan

STEP_COUNTS = {"release": 10, "bad_release": 12, "rollback": 10, "down": 13, "restore": 22, "update": 54, "bad_update": 64}
"""About the most steps that each change has. A later fault hits a finished change."""
# An update costs several times as much as the others.
ACTIONS = (*("release", "bad_release", "restore") * 3, *("rollback", "down") * 2, "update", "bad_update")
MOMENTS = ("before", "during", "after")
DB_TAG, WEB_TAG = "example.org/db", "example.org/web"


@dataclass(frozen=True, kw_only=True)
class Case:
    action: str
    step: int
    """The fault hits this intent of the change, from 1."""
    fault: str = "restart"
    """Each kills the client. All but `client` also hit the runner's machine: `restart`, `power`, `partition` or `loss`."""
    moment: str = "after"
    next_step: int = 0
    """The node of the runner is restarted again this many steps later; 0: it is not."""
    vm: str = "shared"
    node_count: int = 1
    has_failover: bool = False
    has_migration: bool = False
    web_mount: str = ""
    seed: int = 1

    @property
    def plan(self):
        services = {"db": self._service("db", DB_TAG, "data:/data"), "web": self._service("web", WEB_TAG, self.web_mount)}
        services["web"]["depends_on"] = {"db": {"condition": "service_started"}}
        services["web"]["x-formation"] |= {"hostname": "shop.example.org", "port": PORT}
        if self.has_migration:
            services["migrate"] = self._service("migrate", WEB_TAG, "") | {"depends_on": ["db"], "expose": [], "restart": "no"}
            services["web"]["depends_on"]["migrate"] = {"condition": "service_completed_successfully"}
        return Plan(
            seed=self.seed,
            node_count=self.node_count,
            voter_count=3 if self.node_count == 3 else 1,
            services=services,
            stateful=tuple(name for name, each in services.items() if each["volumes"]),
            quiet=(),
            episodes=(),
            sync_slowdown=5,
        )

    def _service(self, name, image, mount):
        options = {"vm": self.vm}
        if self.has_failover or (self.node_count > 1 and self.vm == "own" and not mount):
            options |= {"failover": "20s"} | ({"copy_every": "10s"} if mount else {})
        return {
            "image": image,
            "environment": {"SERVICE": name, "VERSION": "1", "START_S": "0"},
            "expose": [PORT],
            "restart": "always",
            "volumes": [mount] if mount else [],
            "x-formation": options,
        }


def draw_case(seed):
    rng = random.Random(f"releases {seed}")
    action, node_count = rng.choice(ACTIONS), rng.choice((1, 1, 1, 1, 1, 2, 2, 3))
    faults = ("client", "restart", "restart", "power") if node_count == 1 else ("restart", "power", "partition", "loss", "loss")
    return Case(
        seed=seed,
        action=action,
        step=rng.randint(1, STEP_COUNTS[action]),
        # An update has no client.
        fault=rng.choice([each for each in faults if each != "client" or not action.endswith("update")]),
        moment=rng.choice(MOMENTS),
        next_step=rng.choice((0, 0, 0, rng.randint(1, 5))),
        vm=rng.choice(("shared", "own")),
        node_count=node_count,
        has_failover=node_count == 3 and rng.random() < 0.5,
        has_migration=rng.random() < 0.25,
        web_mount=rng.choice(("", "", "files:/data", "./site:/data")),
    )
