"""The history of use is bounded, and a time without a complete measurement stays a gap."""

from types import SimpleNamespace

from formation.core.model.workload.use import VmUse
from formation.node.features.dashboard.history import (
    SERIES_COUNT_MAX,
    STEP_COUNT_MAX,
    STEP_COUNT_MIN,
    STEP_S,
    UseHistory,
    app_key,
)

START_S = 1_800_000_000
SHOP = app_key("me", "shop")


def vm(vm_id, app="shop", *, is_placed=True):
    return SimpleNamespace(
        vm_id=vm_id, owner="me", placement=is_placed, spec=SimpleNamespace(app=app and SimpleNamespace(app=app))
    )


def cpu(history, step, key=SHOP):
    return history.series(key, START_S + step * STEP_S + STEP_S - 1)["cpu_percent"]


def test_an_app_is_the_average_sum_of_its_vms_and_gaps_stay():
    history, use = UseHistory(), VmUse(cpu_percent=10)
    history.record([(vm("a"), use), (vm("b"), use), (vm("standby", is_placed=False), None)], START_S)
    history.record([(vm("a"), use), (vm("b"), VmUse(cpu_percent=30))], START_S + 10)
    assert cpu(history, 0)[-1] == 40
    history.record([(vm("a"), use), (vm("b"), None)], START_S + STEP_S)
    history.record([], START_S + 2 * STEP_S)
    history.record([(vm("replacement"), VmUse()), (vm("alone", None), use)], START_S + 3 * STEP_S)
    assert cpu(history, 3) == [None] * (STEP_COUNT_MIN - 4) + [30, None, None, 0]
    assert cpu(history, 3, "alone")[-2:] == [None, 10]
    assert cpu(history, 4)[-1] is None


def test_an_hour_is_kept_of_a_limited_number_of_series():
    history = UseHistory()
    for step in range(3 * STEP_COUNT_MAX):
        history.record([(vm("a"), VmUse(cpu_percent=step))], START_S + step * STEP_S)
    assert cpu(history, step) == list(range(2 * STEP_COUNT_MAX, 3 * STEP_COUNT_MAX))
    assert cpu(history, step - STEP_COUNT_MAX) == [None] * STEP_COUNT_MAX
    others = [(vm(str(index), None), VmUse()) for index in range(SERIES_COUNT_MAX)]
    history.record([*others, (vm("a"), VmUse())], START_S + step * STEP_S)
    assert (SHOP in history, "0" in history, str(SERIES_COUNT_MAX - 1) in history) == (True, True, False)
    for later in (1, 2):
        history.record([], START_S + (step + STEP_COUNT_MAX + later) * STEP_S)
    assert SHOP not in history
