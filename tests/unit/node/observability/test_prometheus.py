"""Prometheus' text format."""

from __future__ import annotations

import math
import subprocess
import sys

import pytest

from formation.core.histogram import Histogram
from formation.node.observability.prometheus import Family, MetricSnapshot

PLAIN = Family("formation_plain", "gauge", "A plain one.")
LABELLED = Family("formation_labelled_total", "counter", "With\na label and a \\.", ("what",))
TIMES = Family("formation_times_seconds", "histogram", "Times.", ("what",))


def test_the_page_follows_the_text_format() -> None:
    page = MetricSnapshot()
    histogram = Histogram((0.5, 1.0))
    histogram.note(0.25)
    histogram.note(7.0)
    page.put(PLAIN, 1.5)
    page.put_all(LABELLED, {"a": 1, 'b"\\\n': 2**19})
    page.put(TIMES, histogram, "x")
    assert page.text() == (
        "# HELP formation_plain A plain one.\n"
        "# TYPE formation_plain gauge\n"
        "formation_plain 1.5\n"
        "# HELP formation_labelled_total With\\na label and a \\\\.\n"
        "# TYPE formation_labelled_total counter\n"
        'formation_labelled_total{what="a"} 1.0\n'
        f'formation_labelled_total{{what="b\\"\\\\\\n"}} {2**19}.0\n'
        "# HELP formation_times_seconds Times.\n"
        "# TYPE formation_times_seconds histogram\n"
        'formation_times_seconds_bucket{le="0.5",what="x"} 1.0\n'
        'formation_times_seconds_bucket{le="1",what="x"} 1.0\n'
        'formation_times_seconds_bucket{le="+Inf",what="x"} 2.0\n'
        'formation_times_seconds_count{what="x"} 2.0\n'
        'formation_times_seconds_sum{what="x"} 7.25\n'
    )


@pytest.mark.parametrize(
    ("value", "text"), [(math.inf, "+Inf"), (-math.inf, "-Inf"), (math.nan, "NaN"), (True, "1.0"), (1e-9, "1e-09")]
)
def test_special_values_use_prometheus_notation(value: float, text: str) -> None:
    page = MetricSnapshot()
    page.put(PLAIN, value)
    assert page.text().endswith(f"formation_plain {text}\n")


def test_a_family_without_a_value_is_left_out() -> None:
    assert MetricSnapshot().text() == ""


@pytest.mark.slow
def test_the_library_is_not_imported_before_the_first_scrape() -> None:
    """Our own modules do not import prometheus-client at start-up."""
    code = "import sys, formation.node.run; sys.exit('prometheus_client' in sys.modules)"
    subprocess.run([sys.executable, "-c", code], check=True, timeout=120)
