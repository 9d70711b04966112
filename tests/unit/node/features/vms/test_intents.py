"""The route that accepts signed intents."""

from formation.node import submit
from tests.unit.node.nodes import requested, running


async def test_an_intent_is_parsed_once_and_a_malformed_one_is_a_usage_error(tmp_path, autojump_clock, monkeypatch):
    parsed = []

    def parse_intent(raw, parse_intent=submit.parse_intent):
        parsed.append(raw)
        return parse_intent(raw)

    async with running(tmp_path) as nodes:
        raw = nodes.sign(requested(await nodes.build())).signed.raw
        monkeypatch.setattr(submit, "parse_intent", parse_intent)
        monkeypatch.setattr("formation.node.features.vms.records.parse_intent", parse_intent, raising=False)
        assert (await nodes.client().post("/v1/intents", raw)).status == 202
        assert parsed == [raw]
        assert (await nodes.client().post("/v1/intents", b"no intent")).json()["code"] == "usage"
