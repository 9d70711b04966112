"""How a VM's spec changes when its definition is replaced, confirmed or reverted. Pure.

The generation advances with a redefinition and with a revert. A failure belongs to a generation, so the failure of one
definition never counts against another, and a VM that is down starts again.
"""

from __future__ import annotations

from msgspec import UNSET
from msgspec.structs import replace

from formation.core.errors import ConflictError, UsageError
from formation.core.model.workload.trial import Revert, Trial
from formation.core.spec import ROOT_DISK, Definition, Desired, VmSpec, definition_of, with_definition
from formation.core.spec.app_vm import why_shares_need_boot
from formation.core.spec.architectures import architecture_field, images_of, running_architecture, running_image, spec_on
from formation.core.spec.containers import without_return
from formation.core.spec.kept_data import keeps_data
from formation.state.machine.specs.container_changes import reach_of, with_kept_options

IMAGE_NAME_LENGTH_MAX = 256
_GENERATION_MAX = (1 << 63) - 1
# A running guest need not restart for these.
_LIVE_FIELDS = frozenset({"image_name", "expose", "depends_on", "require", "apart", "spread"})
# Nor does an app VM for its size, which changes whenever a service is added or removed.
_LIVE_APP_VM_FIELDS = _LIVE_FIELDS | {"vcpus", "memory_mib", "sizing"}
# A guest restarts for these only if the image of its own architecture changes.
_IMAGE_FIELDS = frozenset({"image", "architecture", "other_images"})


def redefined(
    spec: VmSpec, definition: Definition, *, has_fresh_root: bool, trial_timeout_s: int, has_live_shares: bool = False
) -> VmSpec:
    """Return the spec with another definition. The caller increments the revision.

    Args:
      has_live_shares: whether the cluster has `Capability.LIVE_SHARES`.

    Raises:
      ConflictError, UsageError: the change is not possible.
    """
    current, revision, trial = definition_of(spec), spec.revision + 1, spec.trial
    definition = _on_own_architecture(spec, with_kept_options(spec, definition) if spec.runs_in else definition)
    if definition == current and not has_fresh_root:
        return replace(spec, reverted=None)
    if trial is not None and definition == spec.previous and not has_fresh_root:
        return _restored(spec)
    if definition.job is not None and current.job is None and not has_fresh_root:
        raise ConflictError(
            f"{spec.name} would become a job, whose root disk is emptied at each run", hint="add --fresh-root to accept that"
        )
    check_no_snapshots(spec, image=definition.image, has_fresh_root=has_fresh_root)
    if definition.image_name != spec.image_name and len(definition.image_name) > IMAGE_NAME_LENGTH_MAX:
        raise UsageError(f"image_name: more than {IMAGE_NAME_LENGTH_MAX} characters", hint="use a shorter name")
    changed = {name for name in Definition.__struct_fields__ if getattr(definition, name) != getattr(current, name)}
    after = with_definition(without_return(spec, ROOT_DISK) if has_fresh_root else spec, definition)
    live = _LIVE_APP_VM_FIELDS if spec.is_app_vm else _LIVE_FIELDS
    if has_live_shares and spec.is_app_vm and not why_shares_need_boot(spec, definition.shares):
        live |= {"shares"}
    needs_boot = has_fresh_root or bool(changed - live - _IMAGE_FIELDS) or running_image(after) != running_image(spec)
    new_trial = Trial(
        revision=revision,
        timeout_s=trial_timeout_s,
        previous_boot_revision=spec.boot_revision if trial is None else trial.previous_boot_revision,
        previous_root_revision=spec.root_revision if trial is None else trial.previous_root_revision,
    )
    # A job's result is its exit status, which its owner judges.
    has_trial = trial_timeout_s > 0 and definition.job is None and (needs_boot or trial is not None)
    return replace(
        after,
        previous=current if trial is None else spec.previous,
        trial=new_trial if has_trial else None,
        reverted=None,
        boot_revision=revision if needs_boot else spec.boot_revision,
        root_revision=revision if has_fresh_root else spec.root_revision,
    )


def _on_own_architecture(spec: VmSpec, definition: Definition) -> Definition:
    """Return the definition as it applies to this VM. Raises `ConflictError` if it has no image that the VM could run."""
    # A client before version 0.3.0 names no architecture, even for an image that the VM has.
    known = {digest: name for each in (spec.previous, spec) if each for name, digest in images_of(each).items()}
    if definition.architecture is UNSET and definition.image in known:
        definition = replace(definition, architecture=architecture_field(known[definition.image]))
    own, wanted = running_architecture(spec), images_of(definition)
    if own not in wanted:
        cause, fix = ("has data from", "copy its data to a new VM") if keeps_data(spec) else ("runs as", "create the VM again")
        raise ConflictError(
            f"{spec.name} {cause} {own}, and the new image is given as {' and '.join(sorted(wanted))}",
            hint=f"use an image for linux/{own}, with a client from version 0.3.0 on; to change the architecture, {fix}",
        )
    return spec_on(definition, own) if keeps_data(spec) or spec.runs_in else definition


def reverted(spec: VmSpec, revert: Revert) -> VmSpec:
    """Return the spec after its definition has failed its trial."""
    return replace(started_again(_restored(spec)), reverted=revert, revision=spec.revision + 1)


def _restored(spec: VmSpec) -> VmSpec:
    assert spec.previous is not None
    assert spec.trial is not None
    # With its own boot revision, a guest that still runs the previous definition is left alone.
    return replace(
        with_definition(spec, spec.previous),
        previous=None,
        trial=None,
        boot_revision=spec.trial.previous_boot_revision,
        root_revision=spec.trial.previous_root_revision,
    )


def started_again(spec: VmSpec) -> VmSpec:
    """Return the spec with a new generation, if the VM should run."""
    if spec.desired is not Desired.RUNNING:
        return spec
    return replace(spec, generation=min(spec.generation + 1, _GENERATION_MAX))


def check_no_snapshots(spec: VmSpec, *, image: str, has_fresh_root: bool = False) -> None:
    """Raise `ConflictError` if a change would make the VM's snapshots unusable. A container's are points, which stay usable."""
    if spec.runs_in:
        return
    hint = f"formation vm snapshot list {spec.name}"
    if spec.snapshots and image != spec.image:
        # A snapshot's memory and disk depend on the image with which it was taken.
        raise ConflictError(f"cannot change the image of {spec.name}: it has snapshots, which depend on that image", hint=hint)
    if spec.snapshots and has_fresh_root:
        raise ConflictError(f"cannot give {spec.name} a fresh root disk: it has snapshots of the current one", hint=hint)


def check_may_snapshot(spec: VmSpec) -> None:
    """Raise `ConflictError` if a revert could leave a new snapshot without its image or root disk."""
    if spec.runs_in or spec.trial is None or spec.previous is None or spec.desired is Desired.STOPPED:
        return
    if (spec.image, spec.root_revision) != (spec.previous.image, spec.trial.previous_root_revision):
        raise ConflictError(
            f"cannot take a snapshot of {spec.name}: its update is still on trial",
            hint=f"try again when the trial has ended: formation vm show {spec.name}",
        )


def void_for_manager(before: VmSpec, after: VmSpec, *, is_own_disk: bool = False) -> str:
    """Return why only the owner's own signature may make this change, or "".

    Any account can read the digests of secrets, so a manager could otherwise give this VM those of the owner's other VMs.

    Args:
      is_own_disk: the change only mounts a new volume, or unmounts one.
    """
    known = (before,) if before.previous is None else (before, before.previous)
    if after.secrets not in ("", *(one.secrets for one in known)):
        return "only the vm's owner can give it other secrets"
    if not set(after.shares) <= {share for one in known for share in one.shares}:
        return "only the vm's owner can give it other shared directories"
    if after.runs_in and not is_own_disk and reach_of(after) not in [reach_of(one) for one in known]:
        return "only a container's owner can change its mounts, namespaces and privileges"
    return ""
