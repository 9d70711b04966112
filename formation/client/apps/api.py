"""Deploys apps from Compose files. See docs/reference/apps.md.

The planner and the Compose loader are imported only when they are needed, because every client has an `Apps`.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal

from formation.apps.engine.progress import OnProgress, Reporter
from formation.apps.engine.records import get_app, list_apps
from formation.client.images.platforms import named_platform
from formation.client.images.session import ImageSession
from formation.client.keystore import Signer
from formation.client.node import Client
from formation.client.trees.sealed_paths import open_app
from formation.core.app import AppRecord, AppRelease, refuse_clone, release_in_use
from formation.core.errors import NotFoundError, UsageError, error_from_code
from formation.core.model.workload.clone import LIFETIME_S_DEFAULT

if TYPE_CHECKING:
    from formation.api.apps import ShownAccess
    from formation.api.backups import SentBackup, ShownDrill
    from formation.api.restores import DamagedFile
    from formation.apps.backups.catalog import Source
    from formation.apps.backups.listing import ListedBackup
    from formation.apps.backups.plan import RestorePlan
    from formation.apps.clones.record import CloneStatus
    from formation.apps.deploy.proposal import AppPlan
    from formation.apps.deploy.removal import Removal
    from formation.apps.engine.session import AppSession
    from formation.apps.engine.urls import Endpoint
    from formation.apps.project.writing import WrittenProject
    from formation.apps.status.app_status import AppStatus
    from formation.apps.status.logs import LogLine
    from formation.apps.updates.outdated import TagStatus
    from formation.apps.updates.status import UpdateStatus
    from formation.client.backups import files
    from formation.compose.definition import AppDefinition
    from formation.core.crypto.keys import KeyPair
    from formation.core.model.workload.update_policy import UpdatePolicy

StrPath = str | os.PathLike[str]


@dataclass(frozen=True, slots=True, kw_only=True)
class Deployment:
    """The result of applying a plan."""

    name: str
    release: int
    """The number of the release that runs."""
    has_changed: bool
    urls: tuple[Endpoint, ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class Restoration(Deployment):
    """The result of a restore. Its source differs from the plan's if that target has failed."""

    taken_ms: int
    source: str
    machine: str
    """The machine that made the backup; empty for the cluster's points."""
    volumes: tuple[str, ...]
    damaged_files: tuple[DamagedFile, ...]
    waiting: tuple[str, ...]
    """The services that lack their image until the next `up`."""
    warnings: tuple[str, ...] = ()
    """What is doubtful about the backup, such as that another machine has made backups of the app too."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Cloning(Deployment):
    """The result of cloning an app."""

    clone: CloneStatus


class Apps:
    """This account's apps."""

    def __init__(self, api: Client, find_signer: Callable[[], Signer], images: ImageSession) -> None:
        self._api, self._find_signer, self._images = api, find_signer, images

    def load(
        self,
        path: StrPath | Sequence[StrPath] = ".",
        *,
        name: str = "",
        services: Sequence[str] = (),
        profiles: Sequence[str] = (),
        env_files: Sequence[StrPath] = (),
        environ: Mapping[str, str] | None = None,
        may_use_host: bool = False,
    ) -> AppDefinition:
        """Read an app's Compose files. No node is contacted. The result's `warnings` name the keys that have no effect.

        Args:
          path: a project's directory, a Compose file, or several files of which the later ones override.
          name: the app's name, as with `-p`.
          services: only these, and what they depend on.
          environ: the variables for interpolation; by default the process's.
          may_use_host: accept files that need the host's kernel. `plan` decides whether the app gets it.

        Raises:
          ComposeError: the app cannot be deployed. Its `findings` have the files and lines.
        """
        from formation.compose.app import load_app

        paths = [Path(path)] if isinstance(path, str | os.PathLike) else [Path(each) for each in path]
        is_directory = len(paths) == 1 and paths[0].is_dir()
        return load_app(
            () if is_directory else [each.absolute() for each in paths],
            directory=paths[0].absolute() if is_directory else Path.cwd(),
            name=name,
            services=services,
            profiles=profiles,
            env_files=[Path(each).absolute() for each in env_files],
            environ=os.environ if environ is None else environ,
            may_use_host=may_use_host,
        )

    def plan(
        self,
        /,
        app: AppDefinition | StrPath | Sequence[StrPath] = ".",
        *,
        build: bool = False,
        pull: Literal["missing", "always", "never"] | None = None,
        force_recreate: bool | Sequence[str] = False,
        remove_orphans: bool = False,
        prefer: Literal["local", "service"] | None = None,
        stopped: Sequence[str] = (),
        files_only: Sequence[str] | None = None,
        from_docker: bool = False,
        on_host: bool | None = None,
        **options: Any,
    ) -> AppPlan:
        """Plan a deployment. Nothing is pulled, built, uploaded or changed.

        Args:
          app: the result of `load`, or its `path`.
          build: build images even if their inputs are unchanged.
          pull: overrides each service's `pull_policy`. By default a tag stays pinned to the image that it first meant.
          force_recreate: restart all services, or the named ones, with fresh root disks.
          remove_orphans: need no confirmation even if every existing service would be removed.
          prefer: whose version of a bind-mounted file counts if both sides have changed it.
          stopped: these services are created or updated, but not started unless they run already.
          files_only: deliver only the edits of these services' mounted files, and keep everything else as it was deployed.
          from_docker: take the project's images and volumes from this machine's Docker, and stop it there.
          on_host: run it on the host's kernel, which root must confirm, or in a VM; None: as before, or else in a VM.
          options: the other arguments of `load`.
        """
        from formation.apps.deploy.data.request import Request
        from formation.apps.deploy.host_offer import with_host_offer
        from formation.apps.deploy.other_disks import with_in_place_offer
        from formation.apps.deploy.plan_files import plan_files
        from formation.compose.definition import AppDefinition
        from formation.compose.mapping import file_server

        if options and isinstance(app, AppDefinition):
            raise UsageError(f"{min(options)} has no effect on an app that is already loaded", hint="pass it to load")
        options.setdefault("may_use_host", True)
        definition = app if isinstance(app, AppDefinition) else self.load(app, **options)
        definition = definition if on_host is None else replace(definition, wants_host=on_host)
        if force_recreate is True:
            force_recreate = [file_server.NAME, *(service.name for service in definition.services)]
        request = Request(
            build=build,
            pull=pull,
            may_remove_all=remove_orphans,
            recreated=frozenset(force_recreate or ()),
            stopped=frozenset(stopped),
            files_only=None if files_only is None else frozenset(files_only),
            prefer=prefer,
        )
        session = self._session(definition.name)

        def plan_with(app: AppDefinition, in_place: frozenset[Path]) -> AppPlan:
            if from_docker:
                from formation.apps.from_docker.plan import plan_move

                return plan_move(session, self._images, app, replace(request, in_place=in_place))
            return plan_files(session, self._images, app, replace(request, in_place=in_place))

        def offer_in_place(app: AppDefinition) -> AppPlan:
            return with_in_place_offer(session, plan_with(app, frozenset()), partial(plan_with, app))

        return with_host_offer(
            session, offer_in_place(definition), lambda: offer_in_place(replace(definition, wants_host=True))
        )

    def plan_rollback(self, name: str, *, to: int | None = None) -> AppPlan:
        """Plan the return to a release: by default the newest that was applied and differs from the current one."""
        from formation.apps.deploy.plan_rollback import plan_rollback

        self._refuse_clone(name, "rolled back")
        return plan_rollback(self._session(name), to)

    def plan_regroup(self, name: str, *, separate: bool = False) -> AppPlan:
        """Plan to run an app's services as containers in one VM, or with `separate` in VMs of their own. It needs no files."""
        from formation.apps.deploy.services.regroup import Regroup

        self._refuse_clone(name, "regrouped")
        return Regroup(self._session(name), self._images, separates=separate).plan()

    def apply(
        self,
        plan: AppPlan,
        *,
        yes: bool = False,
        rehearse: bool = False,
        ignore_backup_failure: bool = False,
        timeout_s: float | None = None,
        on_progress: OnProgress | None = None,
    ) -> Deployment:
        """Pull and build a plan's images, apply it, and wait until its services are healthy.

        Args:
          yes: accept the plan's `questions`.
          rehearse: first do what `rehearse` does, and change the app only if that passes.
          ignore_backup_failure: update a service or run a job even if the backup before it fails.
          timeout_s: how long each service may take to become healthy, and each job to finish.
          on_progress: called with each `AppProgress`.

        Raises:
          UsageError: the plan has questions, and `yes` is not set.
          ConflictError: the plan has problems, or someone else has deployed the app since it was made.
          FormationError: a service or a backup failed. The message has the cause, and says whether the release was reverted.
        """
        from formation.apps.deploy.apply_plan import apply_plan, rehearse_plan
        from formation.apps.updates.control import apply_policy
        from formation.client.images.staged import StagedImages

        session = self._session(plan.name)
        plan = plan.for_rehearsal() if rehearse else plan
        plan = plan if yes else plan.unconfirmed()
        fetched = {source.digest for source in plan.sources.by_service.values() if source.work} if plan.sources else set()
        if rehearse:
            plan = rehearse_plan(session, plan, yes=yes, is_dry_run=False, timeout_s=timeout_s, on_progress=on_progress)
        if plan.docker_move is not None:
            number, has_changed = plan.docker_move.apply(plan, yes=yes, timeout_s=timeout_s, on_progress=on_progress)
        else:
            number, has_changed = apply_plan(
                session, plan, yes=yes, needs_backups=not ignore_backup_failure, timeout_s=timeout_s, on_progress=on_progress
            )
        staged = StagedImages(self._api, session.signer, plan.name)
        if staged.by_source:
            staged.drop_deployed(release_in_use(self.history(plan.name)).services, fetched)
        if plan.updates is not None:
            apply_policy(session, Reporter(on_progress), plan.updates)
            has_changed |= plan.updates.action != "keep"
        return self._deployment(session, number, has_changed=has_changed)

    def rehearse(self, plan: AppPlan, *, timeout_s: float | None = None, on_progress: OnProgress | None = None) -> None:
        """Pull and build a plan's images, and try them on a sealed clone with the app's present data. The app is not changed.

        Raises:
          ConflictError: it was not rehearsed, because there is no room, or the app does not start sealed.
          FormationError: it failed. The message has the cause.
        """
        from formation.apps.deploy.apply_plan import rehearse_plan

        session, plan = self._session(plan.name), plan.for_rehearsal().unconfirmed()
        rehearse_plan(session, plan, yes=False, is_dry_run=True, timeout_s=timeout_s, on_progress=on_progress)

    def up(
        self,
        /,
        app: AppDefinition | StrPath | Sequence[StrPath] = ".",
        *,
        yes: bool = False,
        rehearse: bool = False,
        ignore_backup_failure: bool = False,
        timeout_s: float | None = None,
        on_progress: OnProgress | None = None,
        **options: Any,
    ) -> Deployment:
        """Deploy an app: `plan` with these `options`, and then `apply`."""
        return self.apply(
            self.plan(app, **options),
            yes=yes,
            rehearse=rehearse,
            ignore_backup_failure=ignore_backup_failure,
            timeout_s=timeout_s,
            on_progress=on_progress,
        )

    def rollback(
        self,
        name: str,
        *,
        to: int | None = None,
        yes: bool = False,
        ignore_backup_failure: bool = False,
        timeout_s: float | None = None,
        on_progress: OnProgress | None = None,
    ) -> Deployment:
        """Deploy an earlier release again: `plan_rollback`, and then `apply`. Data in volumes stays as it is."""
        return self.apply(
            self.plan_rollback(name, to=to),
            yes=yes,
            ignore_backup_failure=ignore_backup_failure,
            timeout_s=timeout_s,
            on_progress=on_progress,
        )

    def regroup(
        self,
        name: str,
        *,
        separate: bool = False,
        yes: bool = False,
        ignore_backup_failure: bool = False,
        timeout_s: float | None = None,
        on_progress: OnProgress | None = None,
    ) -> Deployment:
        """Change an app's layout: `plan_regroup`, and then `apply`. Its volumes are backed up first, and kept."""
        return self.apply(
            self.plan_regroup(name, separate=separate),
            yes=yes,
            ignore_backup_failure=ignore_backup_failure,
            timeout_s=timeout_s,
            on_progress=on_progress,
        )

    def down(
        self,
        name: str,
        *,
        volumes: bool = False,
        yes: bool = False,
        timeout_s: float | None = None,
        on_progress: OnProgress | None = None,
    ) -> Removal:
        """Delete an app's VMs, routes and networks. An app that does not exist is no error. A clone goes with its data.

        Args:
          volumes: also delete its volumes, except external ones and those of bind mounts, and without the latter its history.
          yes: also delete the volumes and snapshots that someone added to its VMs by hand, or the data of a kept clone.
          timeout_s: how long to wait for each VM to stop.

        Raises:
          UsageError: such volumes or snapshots exist, and `yes` is not set.
        """
        from formation.apps.deploy.removal import prepare_removal, remove

        session = self._session(name)
        return remove(session, prepare_removal(session, volumes=volumes), yes=yes, timeout_s=timeout_s, on_progress=on_progress)

    def write_files(self, name: str, directory: StrPath | None = None, *, release: int | None = None) -> WrittenProject:
        """Write the files that a release was made from: by default those of the one in use, to their original places.

        Raises:
          NotFoundError: the release has kept no files.
          ConflictError: an existing file differs. Nothing was written.
        """
        from formation.apps.project.storage import fetch_project, find_release
        from formation.apps.project.writing import Layout

        session = self._session(name)
        project = fetch_project(session, find_release(session, release))
        return Layout(project, None if directory is None else Path(directory)).write()

    def allow(self, name: str, *permissions: str, account: str = "") -> ShownAccess:
        """Give an app permissions, such as `lan` or `host:11434`. A node's operator names another owner with `account`."""
        from formation.apps.access.permissions import change_access

        owner = account or self._find_signer().account_id
        return change_access(self._api, self._find_signer, name, owner=owner, allow=permissions)

    def deny(self, name: str, *permissions: str, account: str = "") -> ShownAccess:
        """Undo `allow`, and end the connections that needed these permissions."""
        from formation.apps.access.permissions import change_access

        owner = account or self._find_signer().account_id
        return change_access(self._api, self._find_signer, name, owner=owner, deny=permissions)

    def stop(
        self,
        name: str,
        services: Sequence[str] = (),
        *,
        stop_timeout_s: int | None = None,
        on_progress: OnProgress | None = None,
    ) -> tuple[str, ...]:
        """Stop all or some services, each before its dependencies, and return those that ran. They stay off after a reboot.

        Args:
          stop_timeout_s: shortens the time between the stop signal and SIGKILL.
        """
        from formation.apps.deploy.services.lifecycle import stop_services, stopping_within

        session, report = self._session(name), Reporter(on_progress)
        with stopping_within(session, services, stop_timeout_s, report):
            return stop_services(session, services, report)

    def start(
        self,
        name: str,
        services: Sequence[str] = (),
        *,
        must_run: bool = True,
        timeout_s: float | None = None,
        on_progress: OnProgress | None = None,
    ) -> tuple[str, ...]:
        """Start all or some services as they were deployed, after their dependencies, and return those that were not up.

        Args:
          must_run: raise if a service does not become healthy. Otherwise that is a warning, unless another one needs it.
        """
        from formation.apps.deploy.services.lifecycle import start_services

        report = Reporter(on_progress)
        return start_services(self._session(name), services, report, is_restart=False, must_run=must_run, timeout_s=timeout_s)

    def restart(
        self,
        name: str,
        services: Sequence[str] = (),
        *,
        stop_timeout_s: int | None = None,
        must_run: bool = True,
        timeout_s: float | None = None,
        on_progress: OnProgress | None = None,
    ) -> tuple[str, ...]:
        """Restart all or some services, keeping their root disks. The arguments are those of `stop` and `start`."""
        from formation.apps.deploy.services.lifecycle import start_services, stopping_within

        session, report = self._session(name), Reporter(on_progress)
        with stopping_within(session, services, stop_timeout_s, report):
            return start_services(session, services, report, is_restart=True, must_run=must_run, timeout_s=timeout_s)

    def pull(
        self,
        app: AppDefinition,
        services: Sequence[str] = (),
        *,
        only_missing: bool = False,
        ignore_buildable: bool = False,
        ignore_failures: bool = False,
        on_progress: OnProgress | None = None,
    ) -> dict[str, str]:
        """Pull what the tags mean now, and return the digests by service. Only the next `up` puts the images to use."""
        from formation.apps.deploy.services.upgrades import Upgrade

        upgrade = Upgrade(self._session(app.name), self._images, app, services, Reporter(on_progress))
        return upgrade.pull(only_missing=only_missing, ignore_buildable=ignore_buildable, ignore_failures=ignore_failures)

    def build(
        self,
        app: AppDefinition,
        services: Sequence[str] = (),
        *,
        args: Mapping[str, str] | None = None,
        no_cache: bool = False,
        pull: bool = False,
        on_progress: OnProgress | None = None,
    ) -> dict[str, str]:
        """Build the services' images, and return the digests by service. Only the next `up` puts the images to use."""
        from formation.apps.deploy.services.upgrades import Upgrade

        upgrade = Upgrade(self._session(app.name), self._images, app, services, Reporter(on_progress))
        return upgrade.build(args=args or {}, no_cache=no_cache, pull=pull)

    def outdated(self, name: str = "") -> tuple[TagStatus, ...]:
        """Ask the registries whether the tags of an app's images, or of all apps', have moved. Nothing is downloaded."""
        from formation.apps.updates.outdated import tag_statuses

        apps = (self.get(name),) if name else self.list()
        tags: list[TagStatus] = []
        for app in apps:
            tags += tag_statuses(self._images, app)
        return tuple(tags)

    def updates(self, name: str) -> UpdateStatus:
        """Return the policy of an app's unattended updates, what they last found, and their last result."""
        from formation.apps.updates.status import update_status

        return update_status(self._session(name), self.get(name))

    def set_updates(self, name: str, policy: UpdatePolicy | None, *, on_progress: OnProgress | None = None) -> UpdateStatus:
        """Turn on an app's unattended updates and check its tags, or turn them off with None.

        The account's own nodes keep this machine's logins for the app's registries.
        """
        from formation.apps.updates.control import turn_off, turn_on

        if policy is None:
            turn_off(self._session(name), Reporter(on_progress))
        else:
            turn_on(self._session(name), Reporter(on_progress), policy)
        return self.updates(name)

    def run_updates(self, name: str, *, only_check: bool = False, on_progress: OnProgress | None = None) -> UpdateStatus:
        """Rehearse and apply any update now, whatever the policy's mode and times. A failure is in the result's `last`."""
        from formation.apps.updates.control import run_now

        run_now(self._session(name), Reporter(on_progress), "check" if only_check else "apply")
        return self.updates(name)

    def backup(self, name: str, *, on_progress: files.OnProgress | None = None) -> tuple[SentBackup, ...]:
        """Back up an app to all targets, and return a row for each. Without a target, the backup stays in the cluster.

        Raises:
          FormationError: a target failed. The others have the backup.
        """
        from formation.client.backups.targets import Targets

        self._refuse_clone(name, "backed up")
        if not (rows := Targets(self._api, self._find_signer).back_up(name, on_progress=on_progress)):
            from formation.apps.backups.taking import back_up_in_cluster

            return (back_up_in_cluster(self._session(name), on_progress),)
        if failed := [row for row in rows if "failure" in row]:
            lines = [f"the backup of {name} to {row['target']} failed: {row['failure']['message']}" for row in failed]
            lines += [f"{row['target']} has the backup" for row in rows if row not in failed]
            raise error_from_code(failed[0]["failure"]["code"], "\n".join(lines), failed[0]["failure"]["hint"])
        return rows

    def list_backups(
        self,
        name: str,
        *,
        source: Source | None = None,
        key: KeyPair | None = None,
        warn: Callable[[str], None] = lambda _: None,
    ) -> tuple[ListedBackup, ...]:
        """List the times to which an app can be restored. `warn` receives why a target was left out."""
        from formation.apps.backups.choice import Finder

        return tuple(Finder(self._session(name), source, key or self._find_signer().key).rows(warn))

    def drill(self, target: str, apps: Sequence[str] = (), *, on_progress: OnProgress | None = None) -> tuple[ShownDrill, ...]:
        """Start the newest backups at a target as sealed clones, by default of all apps. Each row has an `outcome`."""
        from formation.apps.drills.asking import ask_for_drills

        return ask_for_drills(self._session(""), Reporter(on_progress), target, apps)

    def plan_restore(
        self,
        name: str,
        *,
        at: str | None = None,
        source: Source | None = None,
        key: KeyPair | None = None,
        platform: str = "",
        machine: str = "",
        volumes: Sequence[str] = (),
        salvage: bool = False,
        folders: str = "missing",
        verify_first: bool = False,
    ) -> RestorePlan:
        """Choose a backup, and plan its restore. Nothing is changed.

        Args:
          at: a time such as `2h` or `2026-01-31T12:00`; by default the last backup.
          source: a target's name or a location; by default the connected node's targets, and the cluster's points.
          key: the key that opens the backup, if it is not the account's current one.
          platform: such as `linux/arm64`, to use the volumes with the images of another architecture.
          machine: the name or the id of the machine whose backup to restore; by default this cluster's own.
          volumes: restore only these, and keep the present release.
          salvage: restore what is intact of a damaged backup. The result names the damaged files.
          folders: in host folders, put back the `missing` files, also `overwrite` changed ones, or `keep` all as they are.
          verify_first: fetch and verify all data from the target before anything is changed.

        Raises:
          ConflictError: the last backup may be the wrong one, so `at` or `machine` must name a backup.
        """
        from formation.apps.backups.plan import plan_restore

        self._refuse_clone(name, "restored")
        return plan_restore(
            self._session(name),
            source,
            at,
            key or self._find_signer().key,
            *named_platform(platform),
            machine=machine,
            volumes=volumes,
            salvages=salvage,
            verifies_first=verify_first,
            folder_mode=folders,
        )

    def apply_restore(
        self, plan: RestorePlan, *, yes: bool = False, timeout_s: float | None = None, on_progress: OnProgress | None = None
    ) -> Restoration:
        """Restore an app, and wait until its services are healthy and have all their data. The arguments are as for `apply`."""
        from formation.apps.backups.restore import Restore
        from formation.apps.recovery.app_settings import restore_with_settings

        if plan.needs_yes and not yes:
            raise UsageError(f"{'; '.join(plan.questions)}; nothing was changed", hint="confirm it with yes=True")
        if plan.objection is not None:
            raise plan.objection
        plan = plan if yes else plan.unconfirmed()
        session = self._session(plan.name)
        report = Reporter(on_progress)

        def report_urls() -> None:
            for each in self._deployment(session, 0, has_changed=True).urls:
                report("note", each.service, each.url)

        restore = Restore(session, plan, report, timeout_s)
        done = self._deployment(session, restore_with_settings(session, restore, report, report_urls), has_changed=True)
        return Restoration(
            name=done.name,
            release=done.release,
            has_changed=True,
            urls=done.urls,
            taken_ms=restore.plan.taken_ms,
            source=restore.plan.source,
            machine=restore.plan.found.machine,
            volumes=tuple(plan.homes),
            damaged_files=tuple(restore.damaged_files),
            waiting=tuple(sorted(restore.plan.conversion.waiting)),
            warnings=(*plan.notes, *plan.rivals),
        )

    def restore(
        self,
        /,
        name: str,
        *,
        yes: bool = False,
        timeout_s: float | None = None,
        on_progress: OnProgress | None = None,
        **options: Any,
    ) -> Restoration:
        """Restore an app: `plan_restore` with these `options`, and then `apply_restore`."""
        plan, report = self.plan_restore(name, **options), Reporter(on_progress)
        for text in (*plan.notes, *plan.rivals):
            report("warning", "", text)
        return self.apply_restore(plan, yes=yes, timeout_s=timeout_s, on_progress=on_progress)

    def clone(
        self,
        app: str,
        name: str,
        *,
        at: str | None = None,
        source: Source | None = None,
        machine: str = "",
        key: KeyPair | None = None,
        sealed: bool = True,
        lifetime_s: float | None = LIFETIME_S_DEFAULT,
        yes: bool = False,
        timeout_s: float | None = None,
        on_progress: OnProgress | None = None,
    ) -> Cloning:
        """Start a copy of an app under another name, and wait until its services are healthy. `down` removes it.

        Args:
          at, source, machine, key: choose a backup, as for `plan_restore`. By default, the clone has the present data.
          sealed: it reaches nothing outside itself, and changes no host folder.
          lifetime_s: it is removed with its data after this time; None: it is kept.
          yes: let an unsealed clone change host folders, trust a target that was added with another key, and take the newest
            backup if two other machines make them.

        Raises:
          ConflictError: the name is taken, or there is no room.
        """
        from formation.apps.clones.operations import clone_app
        from formation.apps.clones.sources import Past, Present

        original, session = self._session(app), self._session(name)
        report = Reporter(on_progress)

        def find_source() -> Present | Past:
            if at is None and source is None and not machine:
                return Present(original, report)
            return Past(original, report, at=at, source=source, machine=machine, key=key or session.signer.key)

        clone = clone_app(
            session, report, app, find_source, is_sealed=sealed, lifetime_s=lifetime_s, yes=yes, timeout_s=timeout_s
        )
        urls = self._deployment(session, 1, has_changed=True).urls
        return Cloning(name=name, release=1, has_changed=True, urls=urls, clone=clone)

    def keep(self, name: str, *, lifetime_s: float | None = None) -> CloneStatus:
        """Keep a clone until `down` removes it, or for this time from now."""
        from formation.apps.clones.operations import keep_clone

        return keep_clone(self._session(name), lifetime_s)

    def get(self, name: str) -> AppRecord:
        """Return an app's record. Raises `NotFoundError` if there is none."""
        signer = self._find_signer()
        if (found := get_app(self._api, signer.account_id, name)) is None:
            raise NotFoundError(f"there is no app named {name[:64]!r}", hint="formation app list")
        return open_app(found, signer.key)

    def history(self, name: str) -> tuple[AppRelease, ...]:
        """Return an app's kept releases, the newest last. `status` says whether one that is `applying` was interrupted."""
        return self.get(name).releases

    def status(self, name: str) -> AppStatus:
        """Return an app's services, VMs, volumes and URLs, as `formation app show -o json` prints them."""
        from formation.apps.status.app_status import app_status

        return app_status(self._api, self._find_signer().account_id, name)

    def logs(
        self, name: str, services: Sequence[str] = (), *, lines: int | None = None, since: str = "", follow: bool = False
    ) -> Iterator[LogLine]:
        """Yield the log lines of all or some of an app's services, interleaved by time."""
        from formation.apps.status.logs import app_logs

        return app_logs(self._api, self._find_signer(), name, services, lines=lines, since=since, follow=follow)

    def list(self) -> tuple[AppRecord, ...]:
        """List the account's apps, including those that are down but keep their volumes."""
        signer = self._find_signer()
        return tuple(open_app(each, signer.key) for each in list_apps(self._api, signer.account_id))

    def _refuse_clone(self, name: str, action: str) -> None:
        refuse_clone(get_app(self._api, self._find_signer().account_id, name), action)

    def _deployment(self, session: AppSession, number: int, *, has_changed: bool) -> Deployment:
        from formation.apps.engine.urls import app_urls
        from formation.apps.status.app_status import app_vms

        urls = app_urls(self._api, session.owner, app_vms(self._api, session.owner, session.name))
        return Deployment(name=session.name, release=number, has_changed=has_changed, urls=urls)

    def _session(self, name: str) -> AppSession:
        from formation.apps.engine.session import AppSession

        return AppSession(self._api, self._find_signer, name)
