from formation.apps.engine.progress import AppProgress, Reporter
from formation.client.images.session import ProgressLine


def test_a_build_prints_its_commands_and_warnings_but_not_its_transfers() -> None:
    reports: list[AppProgress] = []
    with Reporter(reports.append).task("web", "built", awaited="its image", shows_commands=True) as on_line:
        on_line(ProgressLine("log", "STEP 1/2"))
        on_line(ProgressLine("bytes", "upload", 1, 2))
        on_line(ProgressLine("base", "compressing"))
        on_line(ProgressLine("base", "warning: stale"))
    assert [report.kind for report in reports] == ["output", "waiting", "waiting", "output", "done"]


def test_a_report_about_the_app_vm_has_no_generated_name() -> None:
    reports: list[AppProgress] = []
    for report in (Reporter(reports.append), Reporter(reports.append).about("shop")):
        report("done", "app-vm", "shop's VM runs")
        report("done", "app-vm", "built")
    assert list(map(str, reports)) == ["shop's VM runs", "VM: built", "shop: shop's VM runs", "shop VM: built"]
