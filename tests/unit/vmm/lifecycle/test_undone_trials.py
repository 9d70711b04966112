"""A service does not start without the files that an undone update has removed from its library."""

from types import SimpleNamespace

import pytest

from formation.core.app import Outcome
from formation.core.errors import HostError
from formation.vmm.devices.folders.removed_files import Action
from formation.vmm.lifecycle.steps.folder_trials import FolderTrials, _Trial

LIBRARY, OTHER = "folder-" + "a" * 24, "folder-" + "b" * 24


def service_with(share):
    shares = [SimpleNamespace(name=share, path="/media", is_read_only=False)]
    spec = SimpleNamespace(app=SimpleNamespace(app="paper"), is_app_vm=False, shares=shares, runs_in_id="", runs_in="")
    return SimpleNamespace(owner="ann", vm_id="vm", spec=spec)


async def after_trial(tmp_path, monkeypatch, outcome, actions):
    """The folder fails until `actions` is not empty."""

    async def act(trial, action):
        if not actions:
            raise HostError("the disk is read-only")
        actions.append(action)

    app = SimpleNamespace(releases=[SimpleNamespace(number=2, outcome=outcome)])
    view = SimpleNamespace(app=lambda *_: app, workflow=lambda *_: None)
    trials = FolderTrials(state=SimpleNamespace(view=view), mirrors=None, path=tmp_path / "trials.json")
    await trials._store({_Trial(owner="ann", app="paper", release=2, vm_id="vm", share=LIBRARY)})
    monkeypatch.setattr(trials, "_act", act)
    return trials


async def test_a_service_of_that_library_waits_until_they_are_back(tmp_path, monkeypatch):
    trials = await after_trial(tmp_path, monkeypatch, Outcome.FAILED, actions := [])
    await trials.prepare(service_with(OTHER))
    with pytest.raises(HostError, match=r"an undone update has removed .* the disk is read-only"):
        await trials.prepare(service_with(LIBRARY))
    actions.append("repaired")
    await trials.prepare(service_with(LIBRARY))
    assert actions == ["repaired", Action.PUT_BACK]


async def test_no_service_waits_for_the_removal_of_what_a_good_update_has_left(tmp_path, monkeypatch):
    trials = await after_trial(tmp_path, monkeypatch, Outcome.APPLIED, [])
    await trials.prepare(service_with(LIBRARY))
    assert trials._trials
