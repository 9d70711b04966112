"""Evaluates expressions with the client of the release on PYTHONPATH. The simulator carries out its requests and its waits."""

import importlib
import pickle
import pkgutil
import sys
import time
from functools import partial
from types import SimpleNamespace

import httpx

import formation.client
from formation.client import node
from formation.client.apps import sources
from formation.client.cloud import Cloud
from formation.client.keystore import Signer
from formation.core import event
from formation.core.crypto.keys import KeyPair
from formation.core.errors import FormationError


def ask(*message):
    pickle.dump(message, sys.stdout.buffer)
    sys.stdout.flush()
    return pickle.load(sys.stdin.buffer)


def handle_request(request):
    status, headers, body = ask("request", request.method, str(request.url), dict(request.headers), request.read())
    return httpx.Response(status, headers=headers, stream=httpx.ByteStream(body))


seed, digest = ask("start")
key = KeyPair(seed)
# The simulator has cheaper signatures.
KeyPair.sign = lambda _, message: ask("sign", message)
clock = SimpleNamespace(**vars(time) | {name: partial(ask, name) for name in ("time", "time_ns", "monotonic", "sleep")})
for each in pkgutil.walk_packages(formation.client.__path__, "formation.client."):
    if getattr(module := importlib.import_module(each.name), "time", None) is time:
        module.time = clock
    if hasattr(module, "run_program"):
        module.run_program = lambda *_, **__: SimpleNamespace(status=0, output=b"", errors=b"")
    if hasattr(module, "running_tree"):
        module.running_tree = lambda *_: None
if record := sys.modules.get("formation.backup.target.record"):
    record.verify_ed25519 = lambda *_: True
node.NodeTransport = lambda *_, **__: SimpleNamespace(handle_request=handle_request, link=None)
sources.describe_image = lambda _, wanted: {"digest": wanted, "architecture": "amd64"}
sources.pull_image = sources.add_layer = lambda *_, **__: sources.describe_image(None, digest)
sources.build_image = lambda *_, **__: sources.describe_image(None, "sha256:" + "f" * 64)

cloud, result = Cloud(node.Client("/unused"), lambda: Signer(key.account_id, key)), ""
while expression := ask("result", result):
    try:
        result = str(eval(expression, {"apps": cloud.apps, "cloud": cloud, "event": event}))
    except FormationError as exc:
        result = f"Error: {exc.message}"
