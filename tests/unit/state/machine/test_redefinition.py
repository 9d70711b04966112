"""How a spec changes with its definition."""

import msgspec
import pytest
from msgspec.structs import replace

from formation.client.vm_request import request_like
from formation.core.errors import ConflictError, UsageError
from formation.core.event import SnapshotWished, VmRedefined, VmResized, VmUpdated
from formation.core.model.workload.job import JobSpec
from formation.core.model.workload.member import AppMember, Dependency
from formation.core.model.workload.trial import Revert
from formation.core.share import ShareSpec
from formation.core.spec import Definition, PortMap, VmSpec, definition_of
from formation.state.machine.specs.redefinition import redefined, reverted, void_for_manager
from formation.state.machine.specs.vm_changes import changed_spec, grown_by, handed_over

SPEC = VmSpec(name="web", image="sha256:" + "0" * 64, image_name="web", vcpus=1, memory_mib=256, disk_gib=1, env={"A": "1"})
DIGEST = "sha256:" + "1" * 64
REVERT = Revert(revision=1, reason="it crashed", node_id="n", booted_ms=1, reverted_ms=2)
TWICE = (PortMap(80, "tcp", 8080), PortMap(80, "tcp", 8081))


def redefine(spec=SPEC, *, fresh=False, expected=None, **changes):
    definition = replace(definition_of(spec), **changes)
    return changed_spec(
        spec, VmRedefined(definition=definition, has_fresh_root=fresh, trial_timeout_s=60, expected_revision=expected)
    )


def test_only_further_shares_of_an_app_vm_need_no_boot_and_only_from_their_feature_level():
    first, second = (ShareSpec(name=name, path=f"/{name}") for name in ("first", "second"))
    app_vm = replace(SPEC, is_app_vm=True, app=AppMember(app="shop", service="app-vm"), shares=(first,))

    def needs_boot(spec, *shares, has_live_shares=True):
        definition = replace(definition_of(spec), shares=shares)
        after = redefined(spec, definition, has_fresh_root=False, trial_timeout_s=60, has_live_shares=has_live_shares)
        return after.boot_revision != spec.boot_revision

    assert not needs_boot(app_vm, second, first)
    assert needs_boot(app_vm, second, first, has_live_shares=False)
    assert needs_boot(app_vm, second)
    assert needs_boot(app_vm, second, replace(first, is_read_only=False))
    on_trial = redefined(app_vm, replace(definition_of(app_vm), env={}), has_fresh_root=False, trial_timeout_s=60)
    others = [replace(app_vm, **fields) for fields in ({"shares": ()}, {"clone_of": "shop"}, {"is_sealed": True})]
    for spec in (replace(SPEC, shares=(first,)), replace(on_trial, revision=1), *others):
        assert needs_boot(spec, first, second)


def test_a_definition_accepts_every_value_of_a_spec():
    """Otherwise the state could store a previous definition that it cannot read."""
    types = {field.name: field.type for field in msgspec.structs.fields(VmSpec)}
    assert all(field.type == types[field.name] for field in msgspec.structs.fields(Definition))


def test_an_update_of_the_released_version_writes_no_new_field():
    assert changed_spec(SPEC, VmUpdated(env={"A": "2"})) == replace(SPEC, env={"A": "2"}, revision=1)


def test_only_the_new_event_publishes_a_port_twice():
    assert redefine(publish=TWICE).publish == TWICE
    with pytest.raises(UsageError, match="duplicate guest port"):
        changed_spec(SPEC, VmUpdated(publish=TWICE))
    with pytest.raises(UsageError, match="duplicate host port"):
        redefine(publish=TWICE[:1], local_ports=TWICE[:1])


def test_a_revert_refunds_the_charge_and_keeps_a_resize():
    on_trial = changed_spec(redefine(env={"A": "x" * 1000}, fresh=True), VmResized(memory_mib=512))
    after = reverted(on_trial, REVERT)
    assert (after.env, after.memory_mib, after.boot_revision, after.root_revision) == (SPEC.env, 512, 0, 0)
    assert grown_by(SPEC, on_trial) == -grown_by(on_trial, after) > 1000


def test_a_rollback_during_a_trial_brings_back_the_root():
    after = redefine(redefine(env={}, fresh=True), env=SPEC.env)
    assert (after.trial, after.previous, after.root_revision) == (None, None, 0)


def test_only_a_change_that_the_guest_sees_restarts_it():
    assert redefine(secrets=DIGEST).boot_revision == 1
    assert (redefine(require={"zone": "a"}).boot_revision, redefine(require={"zone": "a"}).trial) == (0, None)


def test_a_job_runs_again_without_a_trial():
    job = redefine(job=JobSpec(), fresh=True)
    assert (job.trial, job.generation, redefine(job).generation) == (None, 1, 2)


def test_a_vm_becomes_a_job_only_with_a_fresh_root():
    with pytest.raises(ConflictError, match="emptied at each run"):
        redefine(job=JobSpec())


def test_a_clone_or_restored_backup_of_a_temporary_job_is_not_deleted():
    job = JobSpec(timeout_s=5, remove_after_s=10)
    assert request_like(replace(SPEC, job=job)).spec.job == JobSpec(timeout_s=5)


def test_conflicts():
    with pytest.raises(ConflictError, match="changed by another request"):
        redefine(redefine(env={}), expected=0)
    with pytest.raises(ConflictError, match="it has snapshots"):
        redefine(changed_spec(SPEC, SnapshotWished(name="a")), fresh=True)
    with pytest.raises(ConflictError, match="on trial"):
        changed_spec(redefine(image=DIGEST), SnapshotWished(name="a"))


def test_a_manager_can_roll_back_secrets_but_not_choose_them():
    with_secrets = redefine(secrets=DIGEST)
    assert "other secrets" in void_for_manager(SPEC, with_secrets)
    assert "shared directories" in void_for_manager(SPEC, redefine(shares=(ShareSpec(name="a", path="/a"),)))
    without = redefine(replace(with_secrets, trial=None), secrets="")
    assert void_for_manager(with_secrets, without) == void_for_manager(without, with_secrets) == ""


def test_a_new_owner_gets_neither_history_nor_app():
    member = replace(SPEC, secrets=DIGEST, app=AppMember(app="shop", service="web"), depends_on=(Dependency(name="db"),))
    spec = handed_over(redefine(member, env={}))
    assert (spec.previous, spec.trial, spec.app, spec.depends_on) == (None, None, None, ())
