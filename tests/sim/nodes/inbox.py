"""The owner's notification service, and the check that the owner hears once of each lost machine."""

import random
import re

import trio

from formation.core.crypto.ownership import sign_ownership
from formation.node.features.notifications.notifier import Destination
from tests.unit.node.nodes import USER

# The share of seeds that have a destination, and end with a long outage.
SUBSCRIBED_CHANCE = 0.15
# The problem's delay, the wait for related problems, and one failed attempt.
REPORT_S_MAX = 180


async def claim(node, key=USER):
    await node.owners.claim(sign_ownership(key, account=key.account_id, node_id=node.key.node_id))


class Inbox:
    def __init__(self, world):
        self._world, self._rng = world, random.Random(f"inbox {world.plan.seed}")
        self._is_subscribed = self._rng.random() < SUBSCRIBED_CHANCE
        self._reporters = {}
        """By machine that the owner believes lost, the nodes that said so, each with what it called unavailable."""
        self._rejects_next = False
        self.has_lost_machine = False

    async def subscribe(self):
        if self._is_subscribed:
            for node in list(self._world.running.values()):
                await claim(node)
            await self._world[0].notifier.add(USER.account_id, Destination(url="ntfy://inbox.invalid/topic"))

    async def receive(self, index, call):
        if self._rejects_next:
            self._rejects_next = False
            return "the connection was refused"
        if call.body:
            self._world.trace(f"n{index} notifies: {call.body!r}")
        for word, lost, effects in re.findall(r"^(Problem|Ended): the machine n(\d) is offline(.*)", call.body, re.MULTILINE):
            # A second message is right if it names an app that has become unavailable since.
            report = index, effects.partition(";")[0] if "unavailable" in effects else ""
            reporters = self._reporters.pop(int(lost), set())
            if word == "Problem":
                if report in reporters:
                    self._world.checks.fail("notifies", f"n{index} reported the loss of n{lost} twice")
                self._reporters[int(lost)] = reporters | {report}
        return ""

    async def check_outage(self):
        world = self._world
        if not self._is_subscribed or len(world.running) < 2:
            return
        lost, self._rejects_next = self._rng.choice(sorted(world.running)), self._rng.random() < 0.5
        world.trace(f"n{lost} loses power for good")
        self.has_lost_machine = True
        await world.cut_power(lost)
        await trio.sleep(REPORT_S_MAX)
        if lost not in self._reporters:
            world.checks.fail("notifies", f"the owner was not told that n{lost} is lost")
