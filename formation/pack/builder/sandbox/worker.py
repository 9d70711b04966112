"""The build worker: a process that enters the build sandbox, runs one `Job`, and exits.

It runs as a script with the arguments JOB_FD and OUTCOME_FD, which carry JSON. Standard output and error are the step's log,
and standard input carries files to write. The working directory is the build directory.
"""

import os
import sys
from functools import partial
from pathlib import Path

if __name__ == "__main__":
    # Import the same `formation` package as the parent process.
    sys.path.insert(0, str(Path(__file__).parents[4]))

import subprocess

import msgspec

from formation.core.errors import FormationError, HostError, UsageError
from formation.core.linux.syscalls import MNT_DETACH, call, die_with_parent
from formation.pack.base.users import account_entries
from formation.pack.builder.plan import generated_entries
from formation.pack.builder.sandbox import command, monitor, namespaces
from formation.pack.builder.sandbox import diff as build_tree
from formation.pack.builder.sandbox import files as build_files
from formation.pack.builder.sandbox.job import (
    Action,
    Job,
    MakeAccounts,
    MakeDebian,
    MergeTrees,
    Outcome,
    RemoveTrees,
    RunCommand,
    UnpackLayer,
    WriteFiles,
)
from formation.pack.fs.erofs import extract_erofs, make_erofs
from formation.pack.host_tools import SINGLE_WORKER_NICE, yield_to_guests

# Man pages, documentation and translations are two thirds of a small Debian's files, and no service reads them.
_DPKG_EXCLUDES = (
    *("/usr/share/man/*", "/usr/share/info/*", "/usr/share/locale/*", "/usr/share/doc/*", "/usr/share/lintian/*"),
    "/usr/share/gnome/help/*",
)
_DPKG_INCLUDES = ("/usr/share/doc/*/copyright", "/usr/share/locale/locale.alias")


def main() -> None:
    """Read the job, run it in the sandbox, and write the outcome."""
    job_fd, outcome_fd = int(sys.argv[1]), int(sys.argv[2])
    with os.fdopen(job_fd, "rb") as file:
        job = msgspec.json.decode(file.read(), type=Job)
    try:
        die_with_parent()
        yield_to_guests(SINGLE_WORKER_NICE)
        namespaces.enter_worker_sandbox(has_network=isinstance(job.action, RunCommand) and job.action.network)
        outcome = _do(job)
    except UsageError as exc:
        outcome = Outcome(error=exc.message, hint=exc.hint, code="usage")
    except FormationError as exc:
        outcome = Outcome(error=exc.message, hint=exc.hint, code="host")
    except (OSError, subprocess.TimeoutExpired) as exc:
        outcome = Outcome(error=str(exc), hint="check that the disk is not full", code="host")
    os.write(outcome_fd, msgspec.json.encode(outcome))


def _do(job: Job) -> Outcome:
    tree = f"{job.folder}/upper"
    os.umask(0o022)
    match job.action:
        case RemoveTrees(folders=folders):
            subprocess.run(("rm", "-rf", "--", *folders), check=False)
            return Outcome()
        case UnpackLayer():
            extract_erofs(Path(job.folder, "layer.erofs"), Path(tree))
            return Outcome()
        case MergeTrees(trees=trees):
            os.mkdir(tree)
            build_tree.merge_trees(trees, tree)
        case MakeDebian(suite=suite, architecture=architecture):
            _make_debian(suite, architecture, job)
        case _:
            stopped = _change_tree(job)
            if stopped is not None:
                return stopped
    has_changed = build_tree.settle_tree(tree, job.lowers)
    if has_changed:
        make_erofs(Path(tree), Path(job.folder, "layer.erofs"), is_dated=_has_own_files(job.action))
    return Outcome(has_changed=has_changed)


def _has_own_files(action: Action) -> bool:
    """Whether a layer may have files of the image's author. Those of packages keep the time that their caches record."""
    return isinstance(action, WriteFiles | MergeTrees) or (isinstance(action, RunCommand) and action.starts_services)


def _change_tree(job: Job) -> Outcome | None:
    """Run an action on an overlay of the lower trees. Return an outcome only on failure."""
    # Only a command needs mount points that the image may lack.
    root = namespaces.stack_trees(job.folder, job.lowers, has_mount_points=isinstance(job.action, RunCommand))
    try:
        match job.action:
            case RunCommand():
                return _run(job, job.action, root)
            case WriteFiles(owner=owner, group=group, single_name=single_name):
                write = partial(build_files.write_archive, sys.stdin.buffer, owner=owner, group=group, single_name=single_name)
                build_files.in_tree(root, write)
            case MakeAccounts():
                build_files.in_tree(root, partial(_make_accounts, job.action))
    finally:
        call("umount2", root.encode(), MNT_DETACH)
    return None


def _run(job: Job, action: RunCommand, root: str) -> Outcome | None:
    if not action.starts_services:
        build_files.in_tree(root, build_files.forbid_services)
    namespaces.mount_system_directories(root, given=job.given, has_network=action.network)
    child = command.start_command(root, action.argv, action.env, job.limits)
    status, limit = monitor.wait_for(child, root=root, tree=f"{job.folder}/upper", limits=job.limits)
    if not action.starts_services:
        build_files.in_tree(root, build_files.allow_services)
    return Outcome(status=status, limit=limit) if status or limit else None


def _make_accounts(action: MakeAccounts) -> None:
    tables = build_files.read_tables()
    if action.is_finished:
        build_files.write_entries(generated_entries(action.config, tables, has_mount_points=False))
    else:
        build_files.write_entries(account_entries(action.config, tables, is_finished=False))


def _make_debian(suite: str, architecture: str, job: Job) -> None:
    """Bootstrap Debian offline, from packages and lists that are already downloaded."""
    given = job.given
    excludes = [f"--dpkgopt=path-exclude={pattern}" for pattern in _DPKG_EXCLUDES]
    includes = [f"--dpkgopt=path-include={pattern}" for pattern in _DPKG_INCLUDES]
    # The overlay has no lower layers. It is used only because a volatile mount skips fsync.
    root = namespaces.stack_trees(job.folder, (), has_mount_points=False)
    # mmdebstrap runs this in a shell. `given` is a name that we generate, so it needs no quoting.
    bring = (
        f'mkdir -p "$1/var/cache/apt/archives" && cp {given}/lists/*_* "$1/var/lib/apt/lists/"'
        f' && cp {given}/archives/*.deb "$1/var/cache/apt/archives/"'
    )
    done = subprocess.run(
        (
            *("mmdebstrap", "--mode=unshare", "--variant=minbase", "--format=directory", "--skip=update"),
            *(f"--architectures={architecture}", "--skip=check/qemu"),
            *(f"--setup-hook={bring}", *excludes, *includes, suite, root, f"{given}/sources.list"),
        ),
        env={
            "PATH": "/usr/sbin:/usr/bin:/sbin:/bin",
            "LC_ALL": "C.UTF-8",
            "SOURCE_DATE_EPOCH": "0",
            "TMPDIR": os.path.abspath(given),
        },
        timeout=job.limits.time_s,
        check=False,
    )
    if done.returncode:
        raise HostError(
            f"mmdebstrap failed with status {done.returncode}",
            hint="see the build log, and check that the disk is not full",
        )
    for name in ("etc/resolv.conf", "etc/hostname"):
        Path(root, name).unlink(missing_ok=True)
    call("umount2", root.encode(), MNT_DETACH)


if __name__ == "__main__":
    main()
