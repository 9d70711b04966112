"""Runs the self-test with each step really broken once, and prints the results as JSON.

No command is faked. Each fault changes the files, the firewall or the settings that a step depends on, or the arguments of one
of its commands. Most of them leave every command's exit status at 0, so that only the evidence can show them.
"""

import json
import subprocess
from contextlib import contextmanager
from dataclasses import asdict

from formation.cli.selftest.node import NAME
from formation.cli.selftest.run import Observer, run_selftest
from formation.cli.selftest.steps import STEPS, Step
from formation.core.config import load_settings


@contextmanager
def intercepting(test, words, replacement):
    """Call `replacement(run, arguments)` in place of the commands that begin with these words."""
    run = test.node.run

    def intercept(*arguments, **options):
        return replacement(run, arguments) if arguments[: len(words)] == words else run(*arguments, **options)

    test.node.run = intercept
    try:
        yield
    finally:
        del test.node.run


@contextmanager
def claim_kvm(test):
    """Only this fault is simulated. It needs a node that really emulates."""
    test.host["accelerator"] = "kvm"
    try:
        yield
    finally:
        test.host["accelerator"] = "tcg"


def lose_the_volume(test):
    def down(run, arguments):
        return run(*arguments, "--volumes")

    return intercepting(test, ("down",), down)


@contextmanager
def replace_the_folder(test):
    """The app keeps the former directory, as when a disk is mounted over it."""
    former = test.folder.with_name("former")

    def up(run, arguments):
        run(*arguments)
        test.folder.rename(former)
        test.folder.mkdir()
        (test.folder / "sample").write_text("on another disk")

    with intercepting(test, ("up",), up):
        try:
            yield
        finally:
            (test.folder / "sample").unlink()
            former.replace(test.folder)


@contextmanager
def block_the_port(test):
    rules = f"table inet fault {{ chain out {{ type filter hook output priority -500; tcp dport {test.port} drop; }}; }}"
    subprocess.run(("nft", rules), check=True)
    try:
        yield
    finally:
        subprocess.run(("nft", "delete table inet fault"), check=True)


@contextmanager
def damage_the_backup(test):
    intact = {}

    def back_up(run, arguments):
        run(*arguments)
        for pack in test.target.glob("packs/*/*/*"):
            intact[pack] = pack.read_bytes()
            pack.write_bytes(bytes(len(intact[pack])))

    with intercepting(test, ("app", "backup"), back_up):
        try:
            yield
        finally:
            for pack, content in intact.items():
                pack.write_bytes(content)


def restore_a_later_backup(test):
    def restore(run, arguments):
        run("app", "backup", NAME)
        return run(*arguments)

    return intercepting(test, ("app", "restore"), restore)


def clone_older_data(test):
    return intercepting(test, ("app", "clone"), lambda run, arguments: run(*arguments, "--from", "disk"))


@contextmanager
def leave_the_folder_unprotected(test):
    test.node.run("folder", "backup", str(test.folder), "--off")
    yield


FAULTS = {
    "boot": claim_kvm,
    "volume": lose_the_volume,
    "folder": replace_the_folder,
    "port": block_the_port,
    "backup": damage_the_backup,
    "restore": restore_a_later_backup,
    "clone": clone_older_data,
    "update": leave_the_folder_unprotected,
}
# Later steps need what these leave when they pass.
REPEATED = ("folder", "backup")


def broken(step):
    def run(test):
        with FAULTS[step.name](test):
            return step.run(test)

    return Step(f"broken {step.name}", run, needs=step.needs)


def main():
    steps = []
    for step in STEPS:
        steps += [broken(step)] * (step.name in FAULTS) + [step] * (step.name in REPEATED or step.name not in FAULTS)
    observer = Observer(on_start=str, on_result=lambda result: print(json.dumps(asdict(result)), flush=True), on_remark=str)
    run_selftest(load_settings({}), observer, steps)


if __name__ == "__main__":
    main()
