"""A node's metrics, checked by a strict parser for Prometheus' format and naming rules."""

from __future__ import annotations

import re
from pathlib import Path

import pytest
import trio

from formation.core.clock import Clock
from formation.core.ids import NodeId
from formation.node.features.copies import COPY_AGE, COPY_PROGRESS
from formation.node.features.peers.metrics import peers_by_score
from formation.node.features.process.feature import FDS, RSS, STARTED, put_process
from formation.node.features.vms.feature import DISK_FREE, DISK_STORED, DISK_USED, VM_CPU, VM_MEMORY
from formation.node.observability.prometheus import CONTENT_TYPE, MetricSnapshot
from formation.p2p.service import PeerScore
from tests.unit.node.nodes import running
from tests.unit.node.observability.families import FAMILIES

DOCUMENT = Path(__file__).parents[4] / "docs/reference/metrics.md"
_PAIR = r'[a-z_]+="(?:[^"\\\n]|\\[\\"n])*"'
SAMPLE = re.compile(rf"(?P<name>[a-z_]+)(?:\{{(?P<labels>{_PAIR}(?:,{_PAIR})*)\}})? (?P<value>\S+)")
LABEL = re.compile(r'([a-z_]+)="((?:[^"\\]|\\.)*)"')
# Prometheus requires base units, so no name may end with one of these.
NOT_BASE_UNITS = ("_ms", "_milliseconds", "_minutes", "_kib", "_mib", "_kilobytes", "_percent", "_ns", "_s")
# Most series are per peer-to-peer protocol, about 20 for each.
SERIES_COUNT_MAX = 1000


def parse(text: str) -> dict[str, dict[str, float]]:
    """Return {family: {sample name with labels: value}}. Reject what Prometheus or its linter would reject."""
    assert text.endswith("\n")
    families: dict[str, dict[str, float]] = {}
    kinds: dict[str, str] = {}
    helped = current = ""
    for line in text.splitlines():
        if line.startswith("# HELP "):
            _, _, helped, words = line.split(" ", 3)
            assert words.strip()
            assert helped not in families, f"{helped} comes twice"
        elif line.startswith("# TYPE "):
            _, _, current, kind = line.split(" ")
            assert current == helped, "HELP comes right before TYPE"
            assert kind in ("counter", "gauge", "histogram")
            assert (kind == "counter") == current.endswith("_total"), current
            assert not current.endswith(NOT_BASE_UNITS), current
            families[current], kinds[current] = {}, kind
        else:
            match = SAMPLE.fullmatch(line)
            assert match is not None, line
            suffix = match["name"].removeprefix(current)
            assert suffix in (("_bucket", "_sum", "_count") if kinds[current] == "histogram" else ("",)), line
            labels = [name for name, _ in LABEL.findall(match["labels"] or "")]
            assert len(set(labels)) == len(labels), line
            assert "le" not in labels or suffix == "_bucket", line
            key = line.rpartition(" ")[0]
            assert key not in families[current], f"{key} comes twice"
            families[current][key] = float(match["value"])
    return families


async def test_a_running_node_exports_valid_metrics(tmp_path: Path, autojump_clock: Clock) -> None:
    """The number of series is limited too."""
    async with running(tmp_path) as nodes:
        await nodes.boot()
        answer = await nodes.client().get("/metrics")
        assert answer.status == 200
        assert answer.headers["content-type"] == CONTENT_TYPE
        families = parse(answer.body.decode())
        assert families["formation_kad_lookups_total"].keys() == {
            f'formation_kad_lookups_total{{outcome="{outcome}"}}' for outcome in ("found", "ended", "timed_out")
        }
        assert families["formation_kad_is_server"] == {"formation_kad_is_server": 1}
        assert families["formation_vms"]['formation_vms{phase="running"}'] == 1
        labelled = {family.name for family in FAMILIES if family.labels}
        assert {family.name for family in FAMILIES} - labelled <= set(families)
        assert families["formation_state_voters"]['formation_state_voters{state="online"}'] >= 1
        assert sum(len(samples) for samples in families.values()) < SERIES_COUNT_MAX


def test_no_label_names_a_peer_an_account_or_a_vm() -> None:
    """Anyone can create these, so the cardinality would be unbounded."""
    fixed = {"state", "score", "reason", "direction", "protocol", "topic", "level", "phase", "version", "outcome", "owner"}
    # These cover a limited number of VMs, all on the node itself.
    per_vm = (COPY_AGE, COPY_PROGRESS, VM_CPU, VM_MEMORY, DISK_USED, DISK_FREE, DISK_STORED)
    assert {label for family in FAMILIES if family not in per_vm for label in family.labels} == fixed


async def test_the_process_is_described() -> None:
    """The metrics have the standard `process_` names."""
    snapshot = MetricSnapshot()
    put_process(snapshot)
    families = parse(snapshot.text())
    assert families[RSS.name][RSS.name] > 1 << 20
    assert families[FDS.name][FDS.name] > 2
    assert families[STARTED.name][STARTED.name] > 1e9
    await trio.lowlevel.checkpoint()


def test_peers_are_counted_by_range_of_score() -> None:
    """Each peer is counted once, and a ban takes precedence over the score."""

    def peer(score: float, banned_for_s: float = 0.0) -> PeerScore:
        return PeerScore(
            node_id=NodeId("x"), score=score, offence_count=1, last_offence="", banned_for_s=banned_for_s, refusal=None
        )

    scores = (peer(-60), peer(-50), peer(-49), peer(-1), peer(0), peer(-99, 5.0))
    assert peers_by_score(scores) == {"banned": 1, "-100 to -50": 1, "-50 to -10": 2, "-10 to 0": 1, "0": 1}


def test_the_document_lists_every_metric() -> None:
    assert sorted(re.findall(r"^\| `\w+` \| (?:counter|gauge|histogram) .*", DOCUMENT.read_text(), re.MULTILINE)) == sorted(
        f"| `{family.name}` | {family.kind} | {', '.join(f'`{label}`' for label in family.labels)} | {family.help} |"
        for family in FAMILIES
    )


@pytest.mark.parametrize(
    "text",
    [
        "# HELP a_ms x\n# TYPE a_ms gauge\na_ms 1\n",
        "# HELP a x\n# TYPE a counter\na 1\n",
        "# HELP a x\n# TYPE a gauge\na 1\na 2\n",
        "# HELP a x\n# TYPE a gauge\na{b=1} 1\n",
        "# HELP a x\n# TYPE a gauge\nc 1\n",
        "# HELP a x\n# TYPE a gauge\na 1",
    ],
    ids=["unit", "counter", "twice", "label", "other", "end"],
)
def test_the_parser_rejects_what_prometheus_would(text: str) -> None:
    with pytest.raises(AssertionError):
        parse(text)
