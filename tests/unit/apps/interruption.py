"""Interrupts a command after some of its steps, whether the client or a node submits them."""

import math

import trio

from formation.client.node import Client
from formation.core.intent import parse_intent
from formation.core.model.activity import KEY_PREFIX
from formation.node.features.workflows.transport import InProcessTransport


class Interrupted(BaseException):
    """Ends the client as Ctrl-C or SIGKILL would."""


class Interruption:
    def __init__(self, patch):
        self.step_count, self.stepped_s = 0, 0.0
        self.plan(math.inf)
        post = Client.post_intent

        def post_intent(client, raw):
            intent = parse_intent(raw).intent
            if intent.verb.startswith("workflow.") or KEY_PREFIX in intent.object_id:
                return post(client, raw)
            while isinstance(client._transport, InProcessTransport) and self._steps_left <= 0 and not self._kills:
                trio.from_thread.run(trio.sleep, 1)
            try:
                return post(client, raw)
            finally:
                self._steps_left -= 1
                self.step_count, self.stepped_s = self.step_count + 1, trio.current_time()

        patch.setattr(Client, "post_intent", post_intent)

    def plan(self, step_count, *, kills=False):
        """Press Ctrl-C after so many steps, before the runner takes another. With `kills`, only the client ends."""
        self._steps_left, self._kills, self._is_raised = step_count, kills, False

    def check(self):
        """The client calls this before each request."""
        if self._steps_left <= 0 and (self._kills or not self._is_raised):
            self._is_raised = True
            raise Interrupted
