"""A Compose project that is deployed on the model of an account, with the files that its services write."""

import json

from formation.apps.deploy.data.history import as_deployed, path_volumes
from formation.apps.deploy.data.losses import data_questions
from formation.apps.planning.planner import plan_removal
from formation.apps.planning.release import Resolved, release_service
from formation.apps.planning.targets import target_of_files
from formation.compose.app import load_app
from formation.core.app import Outcome
from formation.core.model.workload.guest import CopiedMount, GuestOptions
from tests.unit.apps.model import APP, World, image


class Project:
    """`services` has each service's `volumes`, and `settings` its other keys."""

    def __init__(self, directory, **services):
        directory.mkdir(exist_ok=True)
        self.directory, self.services, self.settings, self.environ, self.world = directory, services, {}, {}, World()
        self.extension, self.image_volumes = {}, {}
        """The top-level `x-formation`, and the paths that each service's image declares."""
        self.files = set()
        """Each file's volume or share, and its path there."""

    def load(self, *selected):
        services = {
            name: {"image": "app", "volumes": each, **self.settings.get(name, {})} for name, each in self.services.items()
        }
        (self.directory / "compose.yaml").write_text(
            json.dumps({"services": services, "volumes": {"v": {}, "w": {}}, "x-formation": self.extension})
        )
        app = load_app(
            directory=self.directory, name=APP, services=selected, environ=self.environ | {"PWD": str(self.directory)}
        )
        return as_deployed(app, self.world.observed)

    def target(self, *selected):
        app, services = self.load(*selected), []
        for service in filter(None, (app.app_vm, *app.services)):
            mounts = tuple(
                CopiedMount(path=each.path, is_read_only=each.is_read_only, volume=each.volume) for each in service.copied
            )
            record = {"digest": image(1), "name": "app", "vcpus": 1, "memory_mib": 512, "disk_gib": 1}
            record["volumes"] = self.image_volumes.get(service.name, ())
            services.append(release_service(service, Resolved(image=record, mounts=mounts)))
        return target_of_files(app, services, self.world.observed)

    def questions(self):
        return list(data_questions(self.target(), self.world.observed))

    def up(self):
        """Deploy it, and return the questions that this has answered with yes."""
        target = self.target()
        questions = list(data_questions(target, self.world.observed))
        self.world.up(target)
        return questions

    def down(self, *, volumes=False):
        kept = path_volumes(self.world.observed)
        for step in plan_removal(self.world.observed).steps:
            self.world.apply(step)
        self.world.conclude(Outcome.REMOVED)
        if volumes:
            self.world.volumes = {name: each for name, each in self.world.volumes.items() if name in kept}
            self.files = {(store, path) for store, path in self.files if store in kept or store.startswith("folder-")}

    def spec(self, service):
        return self.world.vms[f"{APP}-{service}"].spec

    def locate(self, service, path):
        """Return where a guest would store a file, or None if it would not last. This does not use the product's view."""
        spec = self.spec(service)
        guest = spec.guest or GuestOptions()
        mounts = [(each.path, "none", "") for each in (*guest.tmpfs, *guest.copied) if not getattr(each, "volume", "")]
        mounts += [(each.path, each.name, "") for each in (*spec.volumes, *spec.shares)]
        mounts += [(each.path, each.volume, f"/{each.subpath}") for each in guest.shared]
        mounts += [(f"/.formation-trees/volume-{each.volume}", each.volume, "") for each in guest.copied if each.volume]
        bound = [(each.path, "bound", f"{each.source}/{each.subpath}") for each in guest.bound or ()]
        for candidates in (mounts + bound, mounts):
            found = [each for each in candidates if f"{path}/".startswith(f"{each[0]}/")]
            point, store, inner = max(found, key=lambda each: len(each[0]), default=("", "none", ""))
            path = inner.rstrip("/") + path.removeprefix(point)
            if store != "bound":
                break
        return None if store == "none" else (store, path)

    def write(self, service, path):
        if (place := self.locate(service, path)) is not None:
            self.files.add(place)
        return place is not None

    def sees(self, service, path):
        return self.locate(service, path) in self.files
