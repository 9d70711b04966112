"""Who may run a workflow, and when its authority ends."""

import pytest

from formation.core.app import Outcome
from formation.core.crypto.keys import KeyPair
from formation.core.crypto.ownership import sign_ownership
from formation.core.event import AccountKeyRotated, PointRemoved, VmDesired
from formation.core.event.apps import AppConcluded, AppRemoved
from formation.core.event.workflows import WorkflowEnded, WorkflowSaved, WorkflowStarted
from formation.core.model.copies import PointRef
from formation.core.model.workload.workflow import JOURNAL_SIZE_MAX_BYTES, NeededPoint, NeededSecrets, Scope
from formation.core.spec import Desired
from formation.node.features.images.gc_roots import image_needs
from formation.state.checkpoint.tree import BUCKET_COUNT
from formation.state.machine.accounts import NOT_CURRENT_KEY
from formation.state.machine.quota import OBJECT_COUNT_MAX, SIZE_BYTES_MAX
from formation.state.machine.time_steps import GAP_MS_MAX
from formation.state.machine.workflows.records import CHANGE_LIFETIME_MS, ENDED_KEPT_MS
from formation.state.succession import LastState, initial_state
from formation.vmm.secret_uses import find_uses
from tests.unit.state.machine.test_apply import Chain, block_hash, desired
from tests.unit.state.replicas import KEYS, NETWORK_ID, USERS, node_id, seats
from tests.unit.state.workflows.account import DB, NEW_IMAGE, OWNER, WEB, Account

STOP = VmDesired(desired=Desired.STOPPED, generation=1)
END = WorkflowEnded(name="change/shop", workflow_id="1")


def test_only_a_chosen_node_takes_the_next_turn_with_a_new_key():
    account = Account().begin("change/shop")
    assert "does not let this node" in account.claim(1)
    assert "next turn" in account.claim(2, turn=1)
    assert "in use" in account.claim(2, key=account.key)
    assert "in use" in account.claim(2, key=USERS[0])
    assert not account.claim(2)
    assert (account.workflow.turn, account.workflow.runner, account.workflow.try_count) == (2, node_id(2), 2)


@pytest.mark.parametrize("admits", [True, False])
def test_ownership_counts_only_for_its_node_and_the_current_key(admits):
    account, key = Account(), KeyPair.generate()
    assert not account.send(AccountKeyRotated(new_key=key.public_key))
    account.name = "update/shop"
    fields = {"app": "shop", "kind": "", "request": b"", "scope": Scope(), "nodes": (), "admits_own_nodes": admits}
    assert not account.send(WorkflowStarted(name=account.name, workflow_id="1", **fields), key=key.public_key)
    ownership = sign_ownership(key, account=OWNER, node_id=node_id(1))
    assert account.claim(3, ownership=ownership)
    assert account.claim(3, ownership=sign_ownership(KeyPair.generate(), account=OWNER, node_id=node_id(3)))
    assert (not account.claim(1, ownership=ownership)) is admits


def test_a_stop_that_is_certified_before_a_takeover_is_never_visible():
    account = Account().begin("change/shop")
    stop = account.op(STOP, "shop-db", key=account.key)
    account.state.certify(block_hash(stop), (stop,))
    assert desired(account.state, account.vm_id) == "running"
    assert not account.claim(2)
    assert account.chain.height(stop) == [NOT_CURRENT_KEY]
    assert desired(account.state, account.vm_id) == "running"
    assert not account.run(STOP, "shop-db")
    assert desired(account.state, account.vm_id) == "stopped"


ENDINGS = {
    "cancelled": lambda account: account.send(END),
    "finished": lambda account: account.run(END),
    "postponed": lambda account: account.save(due_ms=1),
    "replaced": lambda account: account.start("change/shop"),
    "older up": lambda account: account.send(account.release(WEB, DB)),
    "older down": lambda account: account.send(AppConcluded(name="shop", number=1, outcome=Outcome.REMOVED)),
    "new key": lambda account: account.send(AccountKeyRotated(new_key=USERS[1])),
}


@pytest.mark.parametrize("ending", ENDINGS)
def test_a_key_ends_with_its_turn(ending):
    account = Account().begin("change/shop")
    assert not ENDINGS[ending](account)
    assert account.run(STOP, "shop-db") == account.save() == NOT_CURRENT_KEY


def test_a_banned_runner_cannot_act_through_another_node():
    account = Account().begin("change/shop", author=2)
    account.state.ban(KEYS[2], b"")
    assert account.refuses(STOP, "shop-db")
    assert not account.permits("vm.attach", "shop-db")


def test_a_new_key_revokes_a_standing_workflow_which_stays_visible():
    account = Account().begin("update/shop")
    assert not account.send(AccountKeyRotated(new_key=USERS[1]))
    assert account.save() == NOT_CURRENT_KEY
    assert not account.send(AccountKeyRotated(new_key=USERS[0]), key=USERS[1])
    account.wait(2 * ENDED_KEPT_MS // 1000)
    assert account.workflow.is_revoked
    assert "former key" in account.claim()
    account.begin("update/shop")


def test_a_change_and_an_update_exclude_each_other():
    account = Account()
    assert not account.start("change/shop")
    assert "another command" in account.begin("update/shop").save(is_changing=True)
    assert not account.send(END)
    assert not account.save(is_changing=True)
    assert "an update is changing" in account.start("change/shop")
    assert not account.send(WorkflowSaved(name="update/shop", workflow_id="1", is_changing=False))
    assert account.refuses(STOP, "shop-db")
    assert not account.start("change/shop")


def test_the_owners_release_overtakes_one_attempt_of_an_update():
    account = Account().begin("update/shop")
    assert not account.save(is_changing=True)
    assert not account.send(account.release(WEB, DB))
    assert not account.send(AppConcluded(name="shop", number=2, outcome=Outcome.APPLIED))
    assert not account.claim(2)
    assert account.save(is_changing=True)
    assert account.refuses(STOP, "shop-db")
    assert not account.save(due_ms=1)
    assert not account.claim()
    assert not account.save(is_changing=True)
    assert not account.run(STOP, "shop-db")
    assert not account.send(AppRemoved(name="shop", after=2))
    assert account.workflow.is_ended


def test_a_full_quota_prevents_neither_a_change_nor_a_save_and_all_is_refunded():
    account = Account()
    account.state.quotas.set(OWNER, OBJECT_COUNT_MAX, SIZE_BYTES_MAX)
    assert "quota" in account.start("update/shop")
    assert not account.begin("change/shop").save(journal=bytes(JOURNAL_SIZE_MAX_BYTES))
    assert not account.run(END)
    account.wait(ENDED_KEPT_MS // 1000 + 1)
    assert account.workflow is None
    assert account.state.quotas.used(OWNER) == (OBJECT_COUNT_MAX, SIZE_BYTES_MAX)
    assert any("quota" in account.start(f"change/app-{number}") for number in range(10))


def test_a_change_lapses_but_not_while_its_machine_is_off():
    account = Account().begin("change/shop")
    account.wait(2 * CHANGE_LIFETIME_MS // 1000)
    assert not account.save()
    for _ in range(CHANGE_LIFETIME_MS // GAP_MS_MAX):
        account.chain.height(after_ms=GAP_MS_MAX)
    account.wait(1)
    assert account.save() == NOT_CURRENT_KEY


def test_a_recovered_cluster_repeats_no_change_undoes_no_update_and_removes_no_clone():
    account, successor = Account().begin("change/bank").begin("update/shop"), Chain()
    assert not account.save(is_changing=True)
    assert not account.start("expiry/old", due_ms=account.state.time_ms + 600_000)
    account.chain.items()
    buckets = {number: content for number in range(BUCKET_COUNT) if (content := account.chain.tree.bucket(number))}
    last = LastState(network_id=NETWORK_ID, seats=seats(4), buckets=buckets, pending=(), lanes=())
    for number, content in initial_state(last, founder=seats(4)[2], survivors=()).buckets.items():
        successor.tree.load_bucket(number, content)
    successor.state.load_items((item.section, item.id, item.value) for item in successor.tree.items())
    change, expiry, update = successor.state.workflows.all()
    assert not expiry.is_active
    assert (change.is_active, update.is_active, update.is_overtaken, update.is_changing) == (False, True, True, False)


def test_a_stale_or_misnamed_workflow_does_not_start():
    account = Account()
    assert "newest release is now 1" in account.start("change/shop", after=0)
    assert "invalid workflow name" in account.start("change/shop", app="bank")
    assert "invalid workflow name" in account.start("other/shop")


def test_what_a_workflow_needs_is_kept_until_it_ends_also_across_a_snapshot():
    account = Account()
    point = NeededPoint(PointRef(account.vm_id, 1), node_id(0))
    account.begin("change/shop", Scope(images=(NEW_IMAGE,), secrets=(NeededSecrets("digest", ()),), points=(point,)))
    restarted = Chain()
    restarted.state.load_items((*item, value) for item, value in account.chain.items().items())
    assert restarted.state.workflows.of_key(OWNER, account.key) == account.workflow
    assert not account.record(disks=("shop-data",))
    for is_kept in (True, False):
        assert ("unfinished change" in str(image_needs(account.view, node_id(0), [NEW_IMAGE]))) is is_kept
        assert bool(find_uses({"digest"}, (), (), account.view.workflows())) is is_kept
        assert bool(account.send(PointRemoved(number=1), "shop-db")) is is_kept
        account.send(END)
