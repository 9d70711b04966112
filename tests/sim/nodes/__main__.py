"""Simulate whole nodes: sweep a range of seeds, or replay one with its trace."""

import argparse
import os
import sys
import time
import traceback

from tests.sim.nodes.mutations import MUTATIONS
from tests.sim.nodes.plan import draw_plan
from tests.sim.nodes.run import run


def main(module, run_seed, mutations):
    if os.environ.get("PYTHONHASHSEED") != "0":
        # The order of sets is part of a run.
        os.execve(sys.executable, sys.orig_argv, os.environ | {"PYTHONHASHSEED": "0"})
    parser = argparse.ArgumentParser(prog=f"python -m {module}", description=__doc__)
    parser.add_argument("--seed", type=int, help="replay this seed, and print its trace")
    parser.add_argument("--logs", action="store_true", help="add the nodes' logs to traces")
    parser.add_argument("--first-seed", type=int, default=0)
    parser.add_argument("--seeds", type=int, default=10, help="number of seeds")
    parser.add_argument("--step", type=int, default=1, help="10 runs only the seeds with the same last digit")
    parser.add_argument("--keep-going", action="store_true", help="print one line for each failure, and continue")
    parser.add_argument("--mutation", choices=list(mutations), help="break this rule of the product")
    options = parser.parse_args()
    seeds = (
        range(options.first_seed, options.first_seed + options.seeds * options.step, options.step)
        if options.seed is None
        else [options.seed]
    )
    began_s, failed_count = time.process_time(), 0
    for seed in seeds:
        try:
            result = run_seed(seed, mutations.get(options.mutation))
        except Exception:  # noqa: BLE001 - reported with its seed
            failure = traceback.format_exc()
        else:
            failure = result.check and f"{result.check}: {result.message}"
            if options.seed is not None or (failure and not options.keep_going):
                print(result.describe(has_logs=options.logs, module=module))
        if failure:
            failed_count += 1
            print(f"seed {seed}: {failure}", flush=True)
            if not options.keep_going:
                return 1
    print(f"{len(seeds)} seeds, {failed_count} failed, {(time.process_time() - began_s) / len(seeds):.2f} s of CPU each")
    return int(failed_count > 0)


if __name__ == "__main__":
    mutations = {name: mutation.apply for name, mutation in MUTATIONS.items()}
    sys.exit(main("tests.sim.nodes", lambda seed, mutation: run(draw_plan(seed), mutation), mutations))
