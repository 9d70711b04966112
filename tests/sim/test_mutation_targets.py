"""Most mutations run only in the deep tier, so a rename in the product would break them unnoticed."""

import pytest

from tests.sim.backups import mutations as backups
from tests.sim.nodes import mutations as nodes
from tests.sim.releases import mutations as releases

ROWS = backups.MUTATIONS | backups.FOLDER_MUTATIONS | releases.MUTATIONS
APPLIERS = {name: row[-1] for name, row in ROWS.items()} | {name: each.apply for name, each in nodes.MUTATIONS.items()}


@pytest.mark.parametrize("name", APPLIERS)
def test_a_mutation_finds_what_it_replaces(name, monkeypatch):
    APPLIERS[name](monkeypatch)
    assert monkeypatch._setattr or monkeypatch._setitem
