"""`formation compose up` without `-d`: show the logs until the services have ended, and stop them on Ctrl-C or SIGTERM."""

from __future__ import annotations

import signal
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Literal

from formation.api.vms import ShownVm
from formation.cli.actions.live_progress import live_progress
from formation.cli.compose.logs import ROUTINE, LogPrinter
from formation.cli.compose.project import Project
from formation.cli.compose.states import UNKNOWN_STATUS, exit_status_of, has_ended, is_auxiliary
from formation.client.vms.condition import is_one_off, service_of
from formation.client.vms.containers import is_app_vm
from formation.client.vms.log_lines import format_time
from formation.core.errors import EXIT_INTERRUPTED, InterruptedByUserError


@dataclass(frozen=True, kw_only=True)
class Attachment:
    """What an attached `up` shows, and when it ends."""

    services: Collection[str]
    """Those that the command runs. It stops them when it ends."""
    shown: Collection[str]
    awaited: Collection[str]
    """Without `abort_on`, the command ends with these services, and leaves the others running."""
    abort_on: Literal["", "exit", "failure"]
    exit_code_from: str
    stop_timeout_s: int | None
    style: Mapping[str, bool]
    """The options of `LogPrinter`."""


def run_attached(project: Project, attachment: Attachment, deploy: Callable[[], int]) -> int:
    """Call `deploy`, follow the logs from that moment on, and return the exit status of `up`."""
    watcher = _Watcher(project, attachment)
    before = signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        return deploy() or watcher.follow()
    except (KeyboardInterrupt, InterruptedByUserError):
        project.cli.out.remark("Stopping the services. Press Ctrl-C again to leave that to their nodes.")
        watcher.stop()
        watcher.print_logs(follow=False)
        return EXIT_INTERRUPTED
    finally:
        signal.signal(signal.SIGTERM, before)


class _AwaitedEndedError(Exception):
    """Ends the following of logs while other services or one-offs still write to theirs."""


class _Watcher:
    def __init__(self, project: Project, attachment: Attachment) -> None:
        self._project, self._attachment = project, attachment
        self._since_ms = time.time_ns() // 1_000_000
        self._read_ms: dict[str, int] = {}
        """The time of the last line of each VM's log."""
        self._statuses: dict[str, int] = {}
        """By service, for those that have ended by themselves."""
        self._cause = ""
        """The service whose end has stopped the others."""

    def follow(self) -> int:
        try:
            self.print_logs(follow=True)
        except _AwaitedEndedError:
            self.print_logs(follow=False)
        for name, status in self._statuses.items():
            self._project.cli.out.remark(f"{name} exited with code {status}")
        if wanted := self._attachment.exit_code_from:
            return self._statuses[wanted] if wanted in self._statuses else self._status_after_stop(wanted)
        return self._statuses.get(self._cause, 0)

    def _status_after_stop(self, service: str) -> int:
        """Only a container records it."""
        statuses = map(exit_status_of, self._project.vms([service]))
        return next((status for status in statuses if status is not None), UNKNOWN_STATUS)

    def print_logs(self, *, follow: bool) -> None:
        from formation.apps.status.logs import app_logs

        project, shown = self._project, self._attachment.shown
        if not (vms := project.vms()):
            return
        printer = LogPrinter(project, [vm for vm in vms if service_of(vm) in shown], **self._attachment.style)
        api, signer, since = project.cli.client, project.cli.signer(), format_time(self._since_ms)
        names = sorted({service_of(vm) for vm in vms if not is_app_vm(vm)} & {*self._attachment.services})
        earlier_ms = dict(self._read_ms)
        for line in app_logs(
            api, signer, project.name, names, since=since, follow=follow, is_over=self._is_over, omitted=ROUTINE
        ):
            self._read_ms[line.vm] = line.time_ms
            if line.service in shown and line.time_ms > earlier_ms.get(line.vm, 0):
                printer.show(line, is_error=line.is_error)

    def stop(self) -> None:
        project = self._project
        existing = {service_of(vm): vm for vm in project.vms()}
        others = [vm for name, vm in existing.items() if name not in self._attachment.services and not has_ended(vm)]
        others += [vm for vm in project.one_offs() if not has_ended(vm)]
        # Services that this command did not start may still need the app VM or the file server.
        names = [
            name for name, vm in existing.items() if name in self._attachment.services and not (others and is_auxiliary(vm))
        ]
        if names:
            with live_progress(project.messages, project.name) as on_progress:
                timeout_s = self._attachment.stop_timeout_s
                project.apps.stop(project.name, names, stop_timeout_s=timeout_s, on_progress=on_progress)

    def _is_over(self, vms: Sequence[ShownVm]) -> bool:
        if self._cause:
            return True
        own = [vm for vm in vms if not (is_auxiliary(vm) or vm["spec"].get("stands_in_for") or vm["phase"] == "standby")]
        needed = {each["name"] for vm in own for each in vm["spec"].get("depends_on", ()) if each["condition"] == "completed"}
        for vm in sorted(own, key=lambda vm: vm["status"].get("since_ms", 0)):
            name, status, abort_on = service_of(vm), exit_status_of(vm), self._attachment.abort_on
            if status is not None:
                self._statuses[name] = status
                # A job that others wait for is meant to end.
                is_cause = bool(status) or (abort_on == "exit" and vm["spec"]["name"] not in needed)
                self._cause = self._cause or (name if abort_on and is_cause else "")
        if self._cause or all(map(has_ended, own)):
            self.stop()
            if any(is_one_off(vm) and not has_ended(vm) for vm in vms):
                raise _AwaitedEndedError
            return True
        if not self._attachment.abort_on and all(has_ended(vm) for vm in own if service_of(vm) in self._attachment.awaited):
            raise _AwaitedEndedError
        return False
