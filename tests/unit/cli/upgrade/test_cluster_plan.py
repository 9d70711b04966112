"""Which machines are upgraded, in which order, and what the plan says about each."""

from dataclasses import replace

from hypothesis import given
from hypothesis import strategies as st

from formation.cli.upgrade.cluster_plan import Cluster, Failover, Machine, describe_risk, make_plan, risk_of

OLDER, OLD, NEW = ({"version": f"0.{minor}.0", "digest": str(minor)} for minor in (4, 5, 6))


def machine(name, *, current=OLD, previous=None, switched_ms=0, managed_by="formation", is_owned=True, **fields):
    report = {
        "current": current,
        "previous": previous,
        "switched_ms": switched_ms,
        "managed_by": managed_by,
        "is_owned": is_owned,
    }
    return Machine(**{"node_id": name, "name": name, "version": current["version"], "report": report} | fields)


def cluster(*machines, failovers=()):
    return Cluster(machines=machines, quorum_size=sum(each.is_voter for each in machines) // 2 + 1, failovers=failovers)


def names(machines):
    return [each.name for each in machines]


def test_followers_go_first_and_a_machine_that_is_not_proven_to_be_the_users_last():
    found = cluster(
        machine("here", is_voter=True, is_connected=True, is_local=True, is_owned=False),
        machine("rented", is_owned=False),
        machine("busy-voter", is_voter=True, vm_count=3),
        machine("witness", is_voter=True),
        machine("follower", vm_count=9),
        machine("done", current=NEW),
    )
    plan = make_plan(found, NEW["digest"])
    assert names(plan.steps) == ["follower", "witness", "busy-voter", "here", "rented"]
    assert names(plan.unchanged) == ["done"]


def test_each_skipped_machine_has_its_reason_and_command():
    found = cluster(
        machine("here", is_local=True, is_connected=True, report=None, current=OLDER),
        machine("friend", report=None, refusal="not your key"),
        machine("off", report=None, is_online=False),
        machine("old", report=None, current=OLDER),
        machine("debian", managed_by="apt"),
        machine("boxed", managed_by="container"),
    )
    plan = make_plan(found, NEW["digest"])
    assert names(plan.steps) == ["here"]
    assert [(each.reason.split()[-1], each.command.split()[0]) for each in plan.skipped] == [
        ("key", "formation"),
        ("offline", "formation"),
        ("machine", "git"),
        ("it", "apt"),
        ("container", "replace"),
    ]


def test_an_undo_leaves_out_the_machines_that_the_upgrade_has_not_reached():
    found = cluster(
        machine("reached", current=NEW, previous=OLD, switched_ms=20),
        machine("not-reached", previous=OLDER, switched_ms=10),
        machine("fresh", current=NEW),
        machine("stranger", previous=OLDER, switched_ms=99, is_owned=False),
    )
    assert names(make_plan(found, None).steps) == ["reached"]
    assert make_plan(cluster(machine("fresh")), None).steps == ()


def test_the_connected_machine_goes_last_if_its_old_version_cannot_forward():
    found = cluster(machine("here", previous=OLDER, is_connected=True), machine("voter", previous=OLDER, is_voter=True))
    assert names(make_plan(found, None).steps) == ["voter", "here"]


def test_the_only_voter_of_two_machines_puts_all_failovers_at_risk():
    voter, follower = machine("attic", is_voter=True), machine("cellar")
    wiki, shop = Failover(name="wiki", node_id="cellar", after_s=60), Failover(name="shop", node_id="attic", after_s=300)
    found = cluster(voter, follower, failovers=(wiki, shop))
    assert describe_risk(found, risk_of(found, voter)) == [
        "The cluster has no quorum while its node restarts, so changes wait.",
        "Failover can stop or move shop, wiki if the restart takes more than about 30.0s.",
    ]
    assert (risk_of(found, follower).stops_quorum, risk_of(found, follower).failovers) == (False, {wiki})


def test_an_offline_voter_is_named_as_the_cause_and_is_a_new_risk():
    first, second, third = (machine(name, is_voter=True) for name in "abc")
    whole, short = cluster(first, second, third), cluster(first, second, replace(third, is_online=False))
    assert describe_risk(whole, risk_of(whole, first)) == []
    assert "offline voters: c" in describe_risk(short, risk_of(short, first))[0]
    assert not risk_of(short, first).is_within(risk_of(whole, first))
    assert risk_of(whole, first).is_within(risk_of(short, first))


@given(st.lists(st.tuples(st.booleans(), st.booleans(), st.sampled_from((OLD, NEW))), min_size=1, max_size=7))
def test_no_plan_loses_a_machine_or_the_quorum_silently(drawn):
    found = cluster(
        *(
            machine(
                f"n{index}", is_voter=is_voter, is_online=is_online, current=current, **({} if is_online else {"report": None})
            )
            for index, (is_voter, is_online, current) in enumerate(drawn)
        )
    )
    plan = make_plan(found, NEW["digest"])
    assert sorted(names((*plan.steps, *plan.unchanged, *(each.machine for each in plan.skipped)))) == names(found.machines)
    assert [each.is_voter for each in plan.steps] == sorted(each.is_voter for each in plan.steps)
    online_count = sum(is_voter and is_online for is_voter, is_online, _ in drawn)
    for step in plan.steps:
        is_silent = not describe_risk(found, risk_of(found, step))
        assert is_silent == (not step.is_voter or online_count > found.quorum_size)
