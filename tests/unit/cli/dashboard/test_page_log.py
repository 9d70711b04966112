"""What an app's page gets of its log."""

from formation.apps.status.logs import LogLine
from formation.cli.dashboard.page_log import LINE_COUNT_MAX, Batch, excerpt, matching_rows


def test_a_loud_vm_displaces_only_its_own_lines_and_the_gap_is_shown():
    batch = Batch()
    batch.add(LogLine(service="db", vm="shop-db", time_ms=0, text="FATAL"))
    for number in range(LINE_COUNT_MAX + 7):
        batch.add(LogLine(service="web", vm="shop-web", time_ms=number, text=str(number)))
    texts = [line.text for line in batch.lines()]
    assert (texts[:3], texts[-1]) == (["FATAL", "[7 lines not shown]", "7"], str(LINE_COUNT_MAX + 6))


def test_a_long_line_is_marked_as_cut_and_shows_its_match():
    line = f"start {'x' * 5000} \x1b[31mNeedle\x1b[0m {'y' * 5000}"
    assert excerpt("short", "") == "short"
    assert (excerpt(line, "")[:6], excerpt(line, "")[-8:]) == ("start ", "x… [cut]")
    found = excerpt(line, "needle")
    assert (found[:8], "x Needle y" in found, found[-8:]) == ("[cut] …x", True, "y… [cut]")


def test_a_carriage_return_starts_a_row_and_a_search_finds_what_the_page_shows():
    assert matching_rows("\rget 10%\r\x1b[Kget 100%", "") == ["get 10%", "get 100%"]
    assert matching_rows("get 10%\rget 100%", "100") == ["get 100%"]
    assert matching_rows("\x1b[1mINFO\x1b[m\tready", "info    ready") == ["INFO    ready"]
    assert matching_rows("", "") == [""]
