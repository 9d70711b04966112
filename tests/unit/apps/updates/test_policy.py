"""The policy of unattended updates: its window, and its form in a Compose file."""

from datetime import datetime

import pytest

from formation.compose.app import load_app
from formation.core.errors import UsageError
from formation.core.model.workload.update_policy import UpdatePolicy


def at(text):
    return int(datetime.fromisoformat(text).timestamp()) * 1000


def policy_in(tmp_path, keys):
    (tmp_path / "compose.yaml").write_text(f"services: {{web: {{image: web}}}}\nx-formation: {{{keys}}}")
    return load_app((), directory=tmp_path, name="shop", environ={"TOKEN": "hunter2"}).updates


def test_a_window_over_midnight_belongs_to_the_day_on_which_it_opens():
    policy = UpdatePolicy(window="sat 23:00-02:00", time_zone="Asia/Tokyo")
    times = ("02T01:00", "02T22:59", "02T23:00", "03T01:59", "03T02:00", "03T23:00")
    assert [time for time in times if policy.is_open(at(f"2027-01-{time}+09:00"))] == ["02T23:00", "03T01:59"]
    assert policy.next_opening_ms(at("2027-01-02T23:00+09:00")) == at("2027-01-09T23:00+09:00")


@pytest.mark.parametrize(("day", "opening"), [("2027-03-28", "01:00"), ("2027-10-31", "00:00")])
def test_a_window_opens_once_on_a_day_when_the_clocks_change(day, opening):
    policy, start_ms = UpdatePolicy(window="02:00-03:00", time_zone="Europe/Berlin"), at(f"{day}T{opening}Z")
    assert policy.next_opening_ms(start_ms - 7_200_000) == start_ms
    assert [minute for minute in range(-120, 240, 30) if policy.is_open(start_ms + minute * 60_000)] == [0, 30]


def test_a_file_states_a_mode_or_settings(tmp_path):
    assert policy_in(tmp_path, "") is None
    assert policy_in(tmp_path, "updates: off") == policy_in(tmp_path, "updates: false") == "off"
    assert policy_in(tmp_path, "updates: notify") == UpdatePolicy(mode="notify")
    keys = "time_zone: Asia/Tokyo, updates: {mode: apply, every: 1h, exclude: web, check: test $$A, check_service: web}"
    assert policy_in(tmp_path, keys) == UpdatePolicy(
        time_zone="Asia/Tokyo", every_s=3600, excluded=("web",), check=("/bin/sh", "-c", "test $A"), check_service="web"
    )


@pytest.mark.parametrize(
    ("value", "message"),
    [
        ("true", "expected apply"),
        ("{wait_days: 3}", "no mode"),
        ("{mode: apply, window: night}", "not a time window"),
        ("{mode: apply, window: '03:00-03:00'}", "shorter"),
        ("{mode: apply, exclude: [wbe]}", "no service named 'wbe'"),
        ("{mode: apply, check: ls}", "both a service and a command"),
        ("{mode: apply, check: [login, $TOKEN], check_service: web}", "every node can read it"),
    ],
)
def test_an_invalid_policy_is_rejected(tmp_path, value, message):
    with pytest.raises(UsageError, match=message):
        policy_in(tmp_path, f"updates: {value}")
