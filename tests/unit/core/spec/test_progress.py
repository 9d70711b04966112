"""What counts as the progress of a start."""

from formation.core.spec.progress import GROWTH_BYTES_MIN, GROWTH_LASTS_S, Load, ProgressMeter


def test_growing_data_is_progress_until_the_next_figure_is_overdue():
    meter = ProgressMeter()

    def advance(data_bytes, elapsed_s=1):
        return meter.advance({"db": Load(data_bytes=data_bytes)}, elapsed_s)

    size_bytes = 10 * GROWTH_BYTES_MIN
    assert not any(map(advance, (0, size_bytes, size_bytes + GROWTH_BYTES_MIN - 1)))
    assert advance(size_bytes + GROWTH_BYTES_MIN)
    assert advance(size_bytes, GROWTH_LASTS_S - 1)
    assert not advance(size_bytes + GROWTH_BYTES_MIN)
