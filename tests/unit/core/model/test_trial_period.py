"""What a node advertises during its trial period, and what that tells users."""

from datetime import date

import pytest
from hypothesis import given
from hypothesis import strategies as st

from formation.client.vm_request import require_level
from formation.core.errors import ConflictError
from formation.core.model.trial_period import (
    TrialRecord,
    advertised_by,
    advertised_version,
    record_at_start,
    running_version,
    trial_period_of,
    with_period_apart,
)
from formation.node.legacy.older_clients import node_for_client
from formation.releases import features_between, release_of
from formation.state.machine.cluster.features import RECORDED_LEVELS

NONE = TrialRecord(network_id="a", version="0.5.0", oldest="0.5.0")
NEW = TrialRecord(network_id="a", version="0.5.0", oldest="0.4.0", served_s=0)
RUNNING = TrialRecord(network_id="a", version="0.5.0", oldest="0.4.0", served_s=600)
IN_PERIOD = advertised_version(NEW, date(2027, 1, 16))


def test_it_reads_as_the_previous_release():
    assert release_of(IN_PERIOD) == (0, 4, 0)
    assert trial_period_of(IN_PERIOD) == ("0.4.0", "0.5.0", "2027-01-16")


@given(st.text(), st.integers(0, len(IN_PERIOD)))
def test_a_peers_text_gives_only_numbers(text, at):
    version = IN_PERIOD[:at] + text + IN_PERIOD[at:]
    period = trial_period_of(version)
    assert set("".join(period)) <= set("0123456789.-") if period else running_version(version) == version


@pytest.mark.parametrize(
    ("advertised", "stored", "expected"),
    [
        (None, None, NONE),
        ("0.5.0", RUNNING, NONE),
        ("0.1.0", None, NONE),
        ("0.4.0", None, NEW),
        ("0.4.0", RUNNING, NEW),
        ("0.4.0+trial.0.6.0.20270116", RUNNING, NEW),
        (IN_PERIOD, RUNNING, RUNNING),
        (IN_PERIOD, NONE, NONE),
        (None, RUNNING, RUNNING),
        (None, TrialRecord(network_id="b", version="0.5.0", oldest="0.4.0", served_s=0), NONE),
    ],
)
def test_the_period_at_a_start(advertised, stored, expected):
    assert record_at_start(NONE, stored=stored, advertised=advertised) == expected


def test_a_listed_node_has_its_period_apart():
    node = with_period_apart({"name": "attic", "version": IN_PERIOD})
    period = {"node": "attic", "version": "0.5.0", "previous": "0.4.0", "ends_on": "2027-01-16"}
    assert node == with_period_apart(node) == {"name": "attic", "version": "0.5.0", "trial_period": period}
    assert advertised_by(node) == IN_PERIOD


def test_only_a_client_that_would_use_a_held_feature_gets_the_advertised_version():
    node = with_period_apart({"name": "attic", "version": "0.3.0+trial.0.5.0.20270116"})
    seen = {client: node_for_client(node, client)["version"] for client in ("", "0.3.0", "0.4.0", "0.5.0")}
    assert seen == {"": "0.5.0", "0.3.0": "0.5.0", "0.4.0": advertised_by(node), "0.5.0": "0.5.0"}


@pytest.mark.parametrize("listed", [with_period_apart, dict], ids=["by today's node", "by an older node"])
def test_an_error_blames_the_period_unless_a_node_is_really_older(listed):
    nodes = [listed({"name": "attic", "version": IN_PERIOD}), {"name": "nas", "version": "0.5.0"}]
    require_level("it", "0.4.0", nodes)
    with pytest.raises(ConflictError, match=r"it must wait for the trial period of version 0\.5\.0, which ends on 2027-01-16"):
        require_level("it", "0.5.0", nodes)
    nodes.append({"name": "pi", "version": "0.4.0"})
    with pytest.raises(ConflictError) as raised:
        require_level("it", "0.5.0", nodes)
    held = "attic (in its trial period until 2027-01-16; formation upgrade --finish ends it)"
    assert raised.value.message == f"it needs version 0.5.0 on all nodes; older: pi, {held}"


def test_each_feature_level_names_what_waits_for_it():
    for before, level in zip(("0.2.0", *RECORDED_LEVELS), RECORDED_LEVELS, strict=False):
        assert features_between(before, level)
