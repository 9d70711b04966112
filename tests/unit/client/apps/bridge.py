"""Runs the synchronous client against complete nodes in virtual time.

The client runs in a thread, in lock step with the nodes: while it computes, the trio loop is blocked, and each of its
requests and sleeps is carried out by that loop.
"""

import queue
import threading
import time
from functools import partial

import httpx
import trio

from formation.client import intents, node, polling
from formation.client.apps import deployer, progress, rollout, waiting
from formation.client.cloud import Cloud
from formation.client.keystore import Signer
from formation.core.model.activity import KEY_PREFIX
from tests.unit.node.nodes import USER, now_ms

_local = threading.local()


class Killed(BaseException):
    """Ends the client as SIGKILL would."""


def _in_loop(call):
    _local.requests.put(call)
    answer = _local.answers.get()
    if isinstance(answer, Killed):
        raise answer
    return answer


class _VirtualTime:
    gmtime, strftime = time.gmtime, time.strftime

    @staticmethod
    def time():
        return _local.clock["now_ms"] / 1000

    monotonic = time

    @staticmethod
    def sleep(duration_s):
        _in_loop(partial(trio.sleep, duration_s))


class Bridge:
    """A user of a cluster. `cloud` may be used only inside `call`."""

    link = None

    def __init__(self, nodes, monkeypatch):
        monkeypatch.setattr(node, "NodeTransport", lambda _, **__: self)
        self.cloud = Cloud(node.Client("/unused"), lambda: Signer(USER.account_id, USER))
        self.intent_count = 0
        self._client = nodes.client(0)
        for module in (intents, polling, deployer, progress, rollout, waiting):
            monkeypatch.setattr(module, "time", _VirtualTime)

    def handle_request(self, request):
        if request.url.path.endswith("/exec"):
            raise ConnectionRefusedError("the bridge carries no sessions")
        # Heartbeats are no steps.
        is_intent = request.url.path == "/v1/intents" and KEY_PREFIX.encode() not in request.read()
        if is_intent:
            if _local.intents_left == 0:
                raise Killed
            _local.intents_left -= 1
            self.intent_count += 1
        send = partial(self._client.request, request.method, request.url.path, query=request.url.query.decode())
        answer = _in_loop(partial(send, body=request.read(), headers=dict(request.headers)))
        assert answer.raised is None, answer.raised
        return httpx.Response(answer.status, headers=answer.headers, stream=httpx.ByteStream(answer.body))

    async def call(self, function, *args, killed_after=-1, **kwargs):
        """Call a function of the client. With `killed_after`, raise `Killed` in place of any further intent."""
        requests, answers, clock, outcome = queue.Queue(), queue.Queue(), {"now_ms": now_ms()}, {}

        def run():
            _local.requests, _local.answers, _local.clock, _local.intents_left = requests, answers, clock, killed_after
            try:
                outcome["result"] = function(*args, **kwargs)
            except BaseException as exc:  # noqa: BLE001 - raised again in the test's task
                outcome["error"] = exc
            requests.put(None)

        threading.Thread(target=run, daemon=True).start()
        try:
            while (request := requests.get()) is not None:
                answer = await request()
                clock["now_ms"] = now_ms()
                answers.put(answer)
        finally:
            answers.put(Killed())
        if "error" in outcome:
            raise outcome["error"]
        return outcome["result"]
