"""Simulate changes of an app whose client and runner fail: sweep a range of seeds, or replay one with its trace."""

from tests.sim.nodes.__main__ import main
from tests.sim.releases.case import draw_case
from tests.sim.releases.mutations import MUTATIONS
from tests.sim.releases.story import TOTALS, run

if __name__ == "__main__":
    mutations = {name: apply for name, (*_, apply) in MUTATIONS.items()}
    raise SystemExit(main("tests.sim.releases", lambda seed, mutation: run(draw_case(seed), mutation), mutations, TOTALS))
