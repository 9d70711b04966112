"""What `vm recover --all` takes on."""

from types import SimpleNamespace

from formation.client.stranded import StrandedRecovery


class Lost(StrandedRecovery):
    """Each app has one VM on the lost node, with a copy."""

    APPS = ("shop", "shop--drill", "shop--rehearsal", "drill")

    def _stranded(self):
        return dict.fromkeys(self.APPS, "attic")

    def _vms(self):
        return [{"vm_id": app, "spec": {"name": f"{app}--vm", "app": {"app": app}}} for app in self.APPS]

    def _own_volumes(self):
        return []

    def _with_copy(self, item):
        return item


def test_the_clones_of_drills_and_rehearsals_are_left_to_expire():
    assert [item.app for item in Lost(SimpleNamespace(), SimpleNamespace()).plan()] == ["drill", "shop"]
