"""The dashboard's actions. Each makes its command's call and asks its questions, but grants no access to the host."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from dataclasses import replace

from formation.api.dashboard import Action, Beginning, Link, Result
from formation.apps.backups.listing import ListedBackup
from formation.apps.clones.record import describe_expiry
from formation.apps.deploy.proposal import AppPlan
from formation.apps.deploy.removal import prepare_removal, remove
from formation.apps.engine.progress import AppProgress
from formation.apps.engine.records import get_workflow
from formation.apps.engine.session import AppSession
from formation.apps.project.storage import present_project
from formation.apps.updates.control import OTHER_DATA
from formation.apps.updates.status import UpdateStatus
from formation.cli.actions.plan_output import plan_lines
from formation.cli.dashboard.channel import Channel
from formation.cli.dashboard.pasted import PastedProject, stored_compose, version_of
from formation.cli.dashboard.project_place import ProjectPlace, find_place, own_directory, pasted_place
from formation.client.apps.api import Deployment
from formation.client.cloud import Cloud
from formation.client.intents import now_ms
from formation.compose.names import app_label
from formation.core.app import is_auxiliary, is_clone
from formation.core.errors import ConflictError, DeniedError, NotFoundError, UnavailableError
from formation.core.model.workload.update_policy import UpdatePolicy
from formation.core.model.workload.workflow import change_name
from formation.core.own_names import own_volumes
from formation.core.spec import Desired
from formation.core.units import format_duration, format_size

_DESIRED_BY_KIND = {"start": Desired.RUNNING, "restart": Desired.RUNNING, "stop": Desired.STOPPED}


class Actions:
    """One action on one app."""

    def __init__(self, cloud: Cloud, channel: Channel, action: Action, *, resumed: Beginning | None = None) -> None:
        self._cloud, self._apps, self._channel = cloud, cloud.apps, channel
        self._action, self._name = action, action["app"]
        self._services = [service] if (service := action.get("service")) else []
        self._resumed = resumed
        """The action is repeated after a restart of the node, and its owner has confirmed it already."""

    def run(self) -> Result:
        """Carry it out."""
        handlers: dict[str, Callable[[], Result]] = {
            "restart": self._restart,
            "stop": self._stop,
            "start": self._start,
            "backup": self._back_up,
            "drill": self._drill,
            "check": self._check,
            "update": self._update,
            "rollback": self._roll_back,
            "open": self._open,
            "remove": self._remove,
            "restore": self._restore,
            "deploy": self._deploy,
        }
        if (kind := self._action["kind"]) != "deploy":
            self._apps.get(self._name)
        return handlers[kind]()

    def is_deployed(self) -> bool:
        """Whether the app runs as its saved files say."""
        record = self._apps.get(self._name)
        place = find_place(record, present_project(self._session(), record))
        return place is not None and not self._apps.plan(place.load(place.confinement())).unconfirmed().has_changes

    def is_overruled(self) -> bool:
        """Whether someone has started a service since this stop began, or stopped one since this start or restart."""
        if self._resumed is None or (desired := _DESIRED_BY_KIND.get(self._action["kind"])) is None:
            return False
        before = {vm_id: tuple(choice) for vm_id, choice in self._resumed.get("choices", {}).items()}
        return any(choice[1] != desired.value and choice != before.get(vm_id) for vm_id, choice in self._choices().items())

    def _begin(self, subject: str = "", *, before: str | None = None) -> None:
        """Call this before the first change. By default, `before` is the id of the app's last workflow."""
        if self._resumed is not None:
            return
        subject = subject or self._name
        if before is None:
            workflow = get_workflow(self._cloud.api, self._cloud.signer.account_id, change_name(subject))
            before = workflow.workflow_id if workflow else ""
        action = Action(kind=self._action["kind"], app=self._name, target=self._action.get("target", ""))
        action["service"] = self._action.get("service", "")
        beginning = Beginning(action=action, subject=subject, before=before, begun_ms=now_ms())
        if action["kind"] in _DESIRED_BY_KIND:
            beginning["choices"] = self._choices()
        self._channel.begin(beginning)

    def _choices(self) -> dict[str, tuple[int, str]]:
        members = (vm for vm in self._session().observe().members() if not (vm.is_one_off or is_auxiliary(vm.spec)))
        return {vm.record.vm_id: (vm.spec.generation, vm.spec.desired.value) for vm in members}

    def _session(self) -> AppSession:
        return AppSession(self._cloud.api, lambda: self._cloud.signer, self._name)

    def _restart(self) -> Result:
        self._begin()
        restarted = self._apps.restart(self._name, self._services, on_progress=self._channel.report)
        return {"text": f"Restarted {', '.join(restarted)}." if restarted else "There is nothing to restart."}

    def _stop(self) -> Result:
        if self._resumed is None:
            title = f"Stop {' of '.join((*self._services, self._name))}? It stays stopped until you start it."
            self._channel.confirm(title, verb="Stop")
        self._begin()
        stopped = self._apps.stop(self._name, self._services, on_progress=self._channel.report)
        return {"text": f"Stopped {', '.join(stopped)}." if stopped else "Nothing is running."}

    def _start(self) -> Result:
        self._begin()
        started = self._apps.start(self._name, self._services, on_progress=self._channel.report)
        return {"text": f"Started {', '.join(started)}." if started else "There is nothing to start."}

    def _back_up(self) -> Result:
        self._begin()
        self._channel.report(AppProgress("waiting", "", f"the backup of {self._name}"))
        rows = self._apps.backup(self._name)
        warnings: list[str] = []
        for row in rows:
            warnings += row.get("warnings", ())
        for warning in dict.fromkeys(warnings):
            self._channel.warn(warning)
        if not rows[0]["target"]:
            self._channel.warn("keep a backup outside the cluster too: formation backup target add NAME LOCATION")
            return {"text": f"{self._name} is backed up, but only within the cluster."}
        places = ", ".join(f"{row['target']} ({format_size(row['sent_bytes'])} sent)" for row in rows)
        return {"text": f"{self._name} is backed up to {places}."}

    def _drill(self) -> Result:
        self._begin()
        target = self._action.get("target", "")
        rows = self._apps.drill(target, [self._name], on_progress=self._channel.report)
        if not rows:
            raise ConflictError(f"{self._name} was taken down during its drill", hint="")
        if rows[0]["outcome"] != "passed":
            raise ConflictError(f"the drill did not pass ({rows[0]['outcome']}): {rows[0]['cause']}", hint=rows[0]["hint"])
        without = ", without its host folders" if rows[0]["lacks_folders"] else ""
        return {"text": f"{self._name} starts from its backup at {target}{without}."}

    def _check(self) -> Result:
        self._begin()
        if self._apps.updates(self._name).policy is None:
            tags = self._apps.outdated(self._name)
            failures = [f"{each.image}: {each.reason}" for each in tags if each.status == "unknown"]
            return _new_images([each.image for each in tags if each.status == "moved"], failures)
        return _checked(self._apps.run_updates(self._name, only_check=True, on_progress=self._channel.report))

    def _update(self) -> Result:
        before = self._apps.updates(self._name)
        cautions = (
            ["from now on, you are notified of new images; none is applied unless you ask"] if before.policy is None else []
        )
        if any(each["kind"] not in ("volume", "state folder", "state file") for each in self._apps.status(self._name)["data"]):
            cautions.append(OTHER_DATA)
        if cautions and self._resumed is None:
            plan = ["New images are first rehearsed on a clone. If the update fails, it is undone with the data."]
            self._channel.confirm(f"Update {self._name}?", verb="Update", plan=plan, cautions=cautions)
        earlier = self._resumed["before"] if self._resumed else _last_update(before)
        self._begin(before=earlier)
        if before.policy is None:
            self._apps.set_updates(self._name, UpdatePolicy(mode="notify"), on_progress=self._channel.report)
            before = self._apps.updates(self._name)
        is_over = self._resumed is not None and _last_update(before) != earlier
        after = before if is_over else self._apps.run_updates(self._name, on_progress=self._channel.report)
        if after.stage == "watch":
            return {"text": "The update is live, and is watched for a few minutes."}
        if after.last is None or _last_update(after) == earlier:
            return _checked(after)
        if after.last.is_failure:
            raise ConflictError(after.last.text, hint=after.last.hint)
        return {"text": after.last.text}

    def _roll_back(self) -> Result:
        plan = self._without_access(self._apps.plan_rollback(self._name, to=self._action.get("release")), "app rollback")
        self._confirm(plan, f"Go back to release {plan.rollback_of} of {self._name}? Its data stays as it is.", "Roll back")
        self._begin()
        return self._apply(plan)

    def _deploy(self) -> Result:
        place = self._place()
        project = PastedProject(
            place, self._action.get("compose", ""), self._action.get("variables", ""), self._action.get("kept_variables")
        )
        with project.on_trial() as definition:
            for warning in project.describe(definition.warnings):
                self._channel.warn(warning)
            plan = self._without_access(replace(self._apps.plan(definition), command=place.command), "up")
        deleted = [f"this deletes the variables {', '.join(project.deleted_variables)}"] if project.deleted_variables else []
        self._confirm(plan, f"Deploy {self._name}?", "Deploy", deleted)
        self._begin()
        with project.deploying():
            return self._apply(plan)

    def _place(self) -> ProjectPlace:
        try:
            record = self._apps.get(self._name)
        except NotFoundError:
            return pasted_place(self._name)
        place = find_place(record, present_project(self._session(), record))
        version = self._action.get("version")
        if place is None or not (version or place.is_pasted):
            hint = "choose another name, or run formation up in that app's directory"
            raise ConflictError(f"{self._name} exists, and was deployed from other files", hint=hint)
        if version and version != version_of(stored_compose(place)):
            hint = f"copy your text, and press Edit on the page of {self._name} again"
            raise ConflictError(f"the Compose file of {self._name} has changed since you opened it", hint=hint)
        return place

    def _without_access(self, plan: AppPlan, command: str) -> AppPlan:
        """Drop the optional permissions, turn empty host folders into volumes, and raise if the plan still needs access."""
        plan = plan.unconfirmed()
        paths = [each.source for each in (plan.folders.offers if plan.folders else ())]
        files = (path for each in (plan.definition.services if plan.definition else ()) for path in each.outside_files)
        paths += (path for path in (*plan.outside_paths, *files) if not path.is_relative_to(own_directory(self._name)))
        permissions = [need.permission for need in plan.access.granted] if plan.access else []
        _refuse_access(self._name, [*map(str, paths), *permissions], command)
        return plan

    def _confirm(self, plan: AppPlan, title: str, verb: str, cautions: Sequence[str] = ()) -> None:
        plan.check(can_confirm=True)
        shown = plan.as_dict(can_confirm=True)
        for warning in plan.access.warnings if plan.access else ():
            self._channel.warn(warning)
        lines = list(plan_lines(shown | {"questions": []}, color=False, origins=plan.origins))
        self._channel.confirm(title, verb=verb, plan=lines, cautions=[*shown["questions"], *cautions])

    def _apply(self, plan: AppPlan) -> Result:
        done = self._apps.apply(replace(plan, questions=()), on_progress=self._channel.report)
        outcome = f"is up: release {done.release}" if done.has_changed else "is up to date: nothing has changed"
        return {"text": f"{self._name} {outcome}."}

    def _chosen_backup(self) -> ListedBackup:
        """A time also selects any earlier backup, and the one that the page has listed may have been pruned since."""
        for row in self._apps.list_backups(self._name):
            if row["at"] == self._action.get("at"):
                return row
        raise NotFoundError("that backup is no longer there; nothing was changed", hint="choose another one")

    def _restore(self) -> Result:
        folders = self._action.get("folders", "missing")
        plan = self._apps.plan_restore(self._name, at=self._chosen_backup()["at"], folders=folders).unconfirmed()
        needs = [*(each.share for each in plan.folders.offers), *(need.permission for need in plan.access.granted)]
        _refuse_access(self._name, needs, "app restore")
        when = f"{_local_time('%F %T %Z', plan.taken_ms)}, {format_duration((now_ms() - plan.taken_ms) / 1000)} ago"
        title = f"Restore {self._name} as it was at {when}? It loses what it has written since."
        self._channel.confirm(
            f"Finish the interrupted restore of {self._name}? It keeps its present data." if plan.keeps_data else title,
            verb="Restore",
            plan=[f"The backup is from {plan.source}, and holds {plan.found.contents}.", *plan.folders.notes, *plan.notes],
            cautions=plan.questions,
        )
        self._begin()
        done = self._apps.apply_restore(plan, yes=True, on_progress=self._channel.report)
        if done.waiting:
            self._channel.warn(f"{', '.join(done.waiting)} will start when you deploy the app again")
        if plan.keeps_data:
            return {"text": f"The interrupted restore is finished. To replace what {self._name} wrote since, restore again."}
        return {"text": f"{self._name} is restored: release {done.release}."}

    def _open(self) -> Result:
        backup = self._chosen_backup()
        name = app_label(f"{self._name}-{_local_time('%m%d-%H%M', backup['taken_ms'])}")
        self._begin(name)
        done = self._apps.clone(self._name, name, at=backup["at"], on_progress=self._channel.report)
        if done.urls:
            self._channel.warn(f"its links and redirects may lead to the live {self._name}; check the address before you edit")
        text = f"{name} is up as a sealed clone, and {describe_expiry(done.clone)}."
        return {"text": text, "urls": _links(done), "app": name}

    def _remove(self) -> Result:
        session, name, deletes_data = self._session(), self._name, self._action.get("deletes_data", False)
        removal = prepare_removal(session, volumes=deletes_data)
        question, plan = f"Remove {name}?", ["Its files, its host folders and its backups at targets stay."]
        if is_clone(self._apps.get(name)):
            question, plan = f"Remove the clone {name}?", []
        elif deletes_data and removal.paths and not (removal.vms or removal.deleted_volumes):
            # `down --volumes` has nothing left to delete, and a browser has no `volume remove`.
            removal = prepare_removal(session, volumes=True, bind_mounts=True)
            question = f"Delete the bind-mounted data of {name}? Even down --volumes keeps that, as in Docker."
        kept = own_volumes(removal.kept_volumes, removal.observed.origins)
        stays = f" Its data stays in {kept}." if removal.kept_volumes else ""
        cautions = [f"this deletes {', '.join(lost)} with all data"] if (lost := removal.describe_losses()) else []
        self._channel.confirm(question + stays, verb="Remove", plan=plan, cautions=cautions)
        self._begin()
        remove(session, removal, yes=True, timeout_s=None, on_progress=self._channel.report)
        again = " To delete that too, press Delete its data again." if removal.paths and removal.deleted_volumes else ""
        return {"text": f"{name} is removed.{stays}{again}"}


def _last_update(status: UpdateStatus) -> str:
    return "" if status.last is None else f"{status.last.at_ms} {status.last.outcome}"


def _refuse_access(app: str, needs: Sequence[str], command: str) -> None:
    if needs:
        message = f"{app} needs access to the host ({', '.join(needs)}), which a browser cannot grant; nothing was changed"
        raise DeniedError(message, hint=f"use formation {command} on the node")


def _local_time(pattern: str, at_ms: int) -> str:
    return time.strftime(pattern, time.localtime(at_ms // 1000))


def _checked(status: UpdateStatus) -> Result:
    failures = [f"{each.image}: {each.failure}" for each in status.services if each.failure]
    return _new_images([each.image for each in status.services if each.status == "moved"], failures)


def _new_images(moved: Sequence[str], failures: Sequence[str]) -> Result:
    found = f"There is a new image for {', '.join(dict.fromkeys(moved))}." if moved else ""
    if failures:
        message = "\n".join(filter(None, [*(f"cannot check {each}" for each in dict.fromkeys(failures)), found]))
        raise UnavailableError(message, hint="try again later")
    return {"text": found or "No tag has a new image."}


def _links(done: Deployment) -> list[Link]:
    return [Link(url=each.url, remark=each.remark) for each in done.urls]
