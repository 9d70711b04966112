"""Rules of the product that are broken on purpose, each with the check that must notice it and a case that shows it."""

from formation.apps.engine.rollout import Rollout
from formation.core.errors import FormationError
from formation.state.machine.workflows.records import Workflows
from tests.sim.releases.case import Case


def _keep_old_keys(patch):
    names, of_key = {}, Workflows.of_key

    def of_any_key(workflows, owner, key):
        if found := of_key(workflows, owner, key):
            names[key] = found.name
        return workflows.get(owner, names.get(key, ""))

    patch.setattr(Workflows, "of_key", of_any_key)
    # A restarted node replays the claims.
    patch.setattr(Workflows, "_check_key", lambda *_: None)


def _when_resumed(instead):
    def apply(patch):
        converge = Rollout._converge
        patch.setattr(Rollout, "_converge", lambda self, seen: instead() if self._turn.is_resumed else converge(self, seen))

    return apply


def _give_up():
    raise FormationError("the release was interrupted")


def _keep_the_data(patch):
    patch.setattr("formation.apps.backups.replacement._Swap.submit", lambda _: None)


def _leave_the_gate_open(patch):
    patch.setattr("tests.sim.nodes.hypervisor.Hypervisor.follow_gates", lambda *_: None)


MUTATIONS = {
    "old_keys": ("fence", Case(action="down", step=4, moment="before"), _keep_old_keys),
    "no_resumption": ("whole", Case(action="release", step=3), _when_resumed(lambda: None)),
    "gives_up": ("outcome", Case(action="release", step=3), _when_resumed(_give_up)),
    "data_stays": ("writes", Case(action="restore", step=3), _keep_the_data),
    "open_gate": ("writes", Case(action="bad_update", step=1), _leave_the_gate_open),
}
