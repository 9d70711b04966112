"""Runs the synchronous client against complete nodes in virtual time, in which a thread is a greenlet."""

import importlib
import math
import pkgutil
import time
from functools import cache, partial

import httpx
import trio

import formation.apps
import formation.client
from formation.client import node
from formation.client.cloud import Cloud
from formation.client.images import background
from formation.client.keystore import Signer
from formation.core.errors import UnavailableError
from tests.unit.apps.interruption import Interruption
from tests.unit.node.nodes import USER, now_ms


@cache
def modules_with_time():
    packages = (formation.apps, formation.client)
    names = (each.name for package in packages for each in pkgutil.walk_packages(package.__path__, f"{package.__name__}."))
    return [module for module in map(importlib.import_module, names) if getattr(module, "time", None) is time]


def refuse_session(*_, **__):
    raise UnavailableError("a session needs real threads")


class _VirtualTime:
    gmtime, strftime = time.gmtime, time.strftime

    @staticmethod
    def time():
        return now_ms() / 1000

    monotonic = time

    @staticmethod
    def sleep(duration_s):
        trio.from_thread.run(trio.sleep, duration_s)


class Bridge:
    """A user of a cluster. `cloud` may be used only inside `call`."""

    link = None

    def __init__(self, nodes, monkeypatch):
        monkeypatch.setattr(node, "NodeTransport", lambda _, **__: self)
        monkeypatch.setattr(node.Client, "duplex", refuse_session)
        monkeypatch.setattr(background, "PULL_COUNT_MAX", 0)
        self.cloud = Cloud(node.Client("/unused"), lambda: Signer(USER.account_id, USER))
        self.interruption = Interruption(monkeypatch)
        self._client = nodes.client(0)
        for module in modules_with_time():
            monkeypatch.setattr(module, "time", _VirtualTime)

    @property
    def intent_count(self):
        return self.interruption.step_count

    def handle_request(self, request):
        self.interruption.check()
        send = partial(self._client.request, request.method, request.url.path, query=request.url.query.decode())
        answer = trio.from_thread.run(partial(send, body=request.read(), headers=dict(request.headers)))
        assert answer.raised is None, answer.raised
        return httpx.Response(answer.status, headers=answer.headers, stream=httpx.ByteStream(answer.body))

    async def call(self, function, *args, interrupted_after=math.inf, kills=False, **kwargs):
        """Call a function of the client. The options are those of `Interruption.plan`."""
        self.interruption.plan(interrupted_after, kills=kills)
        try:
            return await trio.to_thread.run_sync(partial(function, *args, **kwargs))
        finally:
            self.interruption.plan(math.inf)
