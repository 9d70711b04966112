"""Simulate whole nodes: sweep a range of seeds, or replay one with its trace."""

import argparse
import os
import sys
import time
import traceback
from collections import Counter
from concurrent.futures import ProcessPoolExecutor
from multiprocessing import get_context
from types import SimpleNamespace

from tests.sim.nodes.mutations import MUTATIONS
from tests.sim.nodes.plan import draw_plan
from tests.sim.nodes.run import run

# Workers inherit it, because its functions cannot be pickled.
_sweep = SimpleNamespace()


def main(module, run_seed, mutations, totals=None):
    """`totals` is a counter of what the runs have done, which is printed at the end."""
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
    parser.add_argument("--jobs", type=int, default=1, help="number of seeds that run at once")
    parser.add_argument("--mutation", choices=list(mutations), help="break this rule of the product")
    options = parser.parse_args()
    seeds = (
        range(options.first_seed, options.first_seed + options.seeds * options.step, options.step)
        if options.seed is None
        else [options.seed]
    )
    vars(_sweep).update(module=module, run_seed=run_seed, mutation=mutations.get(options.mutation), options=options)
    _sweep.totals = Counter() if totals is None else totals
    total_s, failed_count, counts = 0, 0, Counter()
    with ProcessPoolExecutor(options.jobs, mp_context=get_context("fork")) as pool:
        results = (pool.map if options.jobs > 1 else map)(_try, seeds)
        for seed, (failure, trace, cpu_s, counted) in zip(seeds, results, strict=True):
            total_s += cpu_s
            counts += counted
            if trace:
                print(trace)
            if failure:
                failed_count += 1
                print(f"seed {seed}: {failure}", flush=True)
                if not options.keep_going:
                    pool.shutdown(cancel_futures=True)
                    return 1
    print(f"{len(seeds)} seeds, {failed_count} failed, {total_s / len(seeds):.2f} s of CPU each")
    if counts:
        print(dict(sorted(counts.items())))
    return int(failed_count > 0)


def _try(seed):
    """Return the seed's failure, its trace if that is wanted, its CPU time, and what it counted."""
    began_s, trace, options = time.process_time(), "", _sweep.options
    _sweep.totals.clear()
    try:
        result = _sweep.run_seed(seed, _sweep.mutation)
    except Exception:  # noqa: BLE001 - reported with its seed
        failure = traceback.format_exc()
    else:
        failure = result.check and f"{result.check}: {result.message}"
        if options.seed is not None or (failure and not options.keep_going):
            trace = result.describe(has_logs=options.logs, module=_sweep.module)
    return failure, trace, time.process_time() - began_s, _sweep.totals.copy()


if __name__ == "__main__":
    mutations = {name: mutation.apply for name, mutation in MUTATIONS.items()}
    sys.exit(main("tests.sim.nodes", lambda seed, mutation: run(draw_plan(seed), mutation), mutations))
