"""A custom collector for prometheus-client.

The services keep their own counters. Each scrape copies them into a fresh `MetricSnapshot`, so the library's global registry is
not used. This module imports the library only on the first scrape.

Label values come from small fixed sets. No label names a peer, account or VM, because anyone can create any number of those.
The exception are the use and the copies of a limited number of VMs that run on this node.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Literal

from formation.core.histogram import Histogram

if TYPE_CHECKING:
    from prometheus_client import Metric

CONTENT_TYPE = "text/plain; version=0.0.4; charset=utf-8"

MetricKind = Literal["counter", "gauge", "histogram"]


@dataclass(frozen=True, slots=True)
class Family:
    """The definition of a metric."""

    name: str
    kind: MetricKind
    help: str
    labels: tuple[str, ...] = ()


def gauge(name: str, text: str, *labels: str) -> Family:
    """Define a metric that rises and falls."""
    return Family(name, "gauge", text, labels)


def counter(name: str, text: str, *labels: str) -> Family:
    """Define a metric that only rises."""
    return Family(name, "counter", text, labels)


def histogram(name: str, text: str, *labels: str) -> Family:
    """Define a metric that counts observations by their size."""
    return Family(name, "histogram", text, labels)


class MetricSnapshot:
    """The metric values of one scrape. Families without a value are omitted."""

    def __init__(self) -> None:
        self._values: dict[Family, list[tuple[tuple[str, ...], float | Histogram]]] = {}

    def put(self, family: Family, value: float | Histogram, *labels: str) -> None:
        """Add a sample with the given label values."""
        assert len(labels) == len(family.labels), family.name
        assert isinstance(value, Histogram) == (family.kind == "histogram"), family.name
        self._values.setdefault(family, []).append((labels, value))

    def put_all(self, family: Family, values: Mapping[str, float]) -> None:
        """Add a sample per label value to a family that has one label."""
        for label, value in values.items():
            self.put(family, value, label)

    def collect(self) -> Iterator[Metric]:
        """Implement prometheus-client's `Collector` protocol."""
        from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily

        kinds = {"counter": CounterMetricFamily, "gauge": GaugeMetricFamily, "histogram": HistogramMetricFamily}
        for family, samples in self._values.items():
            metric = kinds[family.kind](family.name, family.help, labels=family.labels)
            for labels, value in samples:
                if isinstance(value, Histogram):
                    # Write le="1", not the library's usual "1.0": Prometheus 2 would treat that as a new series.
                    bounds = [*(f"{bound:g}" for bound in value.bounds), "+Inf"]
                    metric.add_metric(labels, list(zip(bounds, value.cumulative(), strict=True)), value.sum)
                else:
                    metric.add_metric(labels, value)
            yield metric

    def text(self) -> str:
        """Render the snapshot in the Prometheus text format."""
        from prometheus_client import generate_latest

        return generate_latest(self).decode()
