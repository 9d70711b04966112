"""The routes that offer, list and withdraw host folders."""

import json
import os
from dataclasses import replace

from formation.node.http.caller import LOCAL, with_caller
from formation.state.change_feed import Level
from tests.unit.node.asgi import Client
from tests.unit.node.nodes import USER, Nodes, advertised, running


async def test_only_the_operator_offers_and_withdraws_a_folder(tmp_path, autojump_clock, monkeypatch):
    monkeypatch.setattr(Nodes, "has_host_folders", True)
    for name in ("nodes", "photos"):
        (tmp_path / name).mkdir()
    photos = str(tmp_path / "photos")
    body = json.dumps({"path": photos, "account": USER.account_id}).encode()
    async with running(tmp_path / "nodes", voters=1, hosts=frozenset({0})) as nodes:
        api, caller = nodes.api(0), replace(LOCAL, uid=os.geteuid())
        operator = Client(lambda scope, receive, send: api(with_caller(scope, caller), receive, send))
        assert (await nodes.client().post("/v1/folders", body)).error() == (403, "denied")
        share = (await operator.post("/v1/folders", body)).json()["share"]
        shown = (await operator.get("/v1/folders")).json()
        assert [(row["path"], row["share"], row["is_read_only"]) for row in shown["folders"]] == [(photos, share, True)]
        assert (await nodes.client().post("/v1/folders/withdrawals", body)).error() == (403, "denied")
        assert (await operator.post("/v1/folders/withdrawals", body)).json() == shown["folders"]
        assert (await operator.get("/v1/folders")).json() == shown | {"folders": []}


async def test_a_single_file_waits_for_the_end_of_the_way_back_to_0_3_0(tmp_path, autojump_clock, monkeypatch):
    monkeypatch.setattr(Nodes, "has_host_folders", True)
    (tmp_path / "nodes").mkdir()
    (tmp_path / "app.conf").touch()
    body = json.dumps({"path": str(tmp_path / "app.conf"), "account": USER.account_id}).encode()
    async with running(tmp_path / "nodes") as nodes:
        node, api, caller = nodes[0], nodes.api(0), replace(LOCAL, uid=os.geteuid())
        operator = Client(lambda scope, receive, send: api(with_caller(scope, caller), receive, send))
        for previous, status in (("0.3.0", 409), ("0.4.0", 200)):
            event = advertised(node, version=f"{previous}+trial.0.5.0.20270116")
            await node.state.append_event(event, node.key.node_id, level=Level.FINAL)
            assert (await operator.post("/v1/folders", body)).status == status
