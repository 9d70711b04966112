"""Simulate backups under faults: sweep a range of seeds, or replay one with its trace."""

from tests.sim.backups.mutations import FOLDER_MUTATIONS, MUTATIONS
from tests.sim.backups.owner import TOTALS
from tests.sim.backups.run import run
from tests.sim.nodes.__main__ import main

if __name__ == "__main__":
    mutations = {name: apply for name, (*_, apply) in (MUTATIONS | FOLDER_MUTATIONS).items()}
    raise SystemExit(main("tests.sim.backups", run, mutations, TOTALS))
