"""Combines files into one model: documents, override files, `extends` and `include`."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path

from formation.compose.definition import Location
from formation.compose.load.discovery import default_env_files, read_variables
from formation.compose.load.interpolation import interpolate
from formation.compose.load.merge import merge, settle
from formation.compose.load.model import SECTIONS, Node, Report
from formation.compose.load.resolution import add_build_defaults, resolve_variables
from formation.compose.load.schema import DOCUMENT, Scope
from formation.compose.load.yaml_file import read_documents

# Files that include each other twice would otherwise be loaded an exponential number of times.
LOAD_COUNT_MAX = 1000
CHAIN_LENGTH_MAX = 32


@dataclass(slots=True)
class Assembler:
    """Loads the files of a project and of those that it includes."""

    report: Report
    home: str
    """What `~` stands for."""
    interpolates: bool = True
    """Otherwise a text that names a variable stays as it was written, whatever the type of its key."""
    named_paths: set[Path] = field(default_factory=set)
    """The files that `include` and `extends` have read."""
    _documents: dict[Path, list[Node]] = field(default_factory=dict)
    _load_count: int = 0

    def documents(self, path: Path, named_at: Location | None = None) -> list[Node]:
        """Return a file's documents. Each file is read once, because it may be a pipe."""
        if path not in self._documents:
            if not path.is_absolute() and named_at is not None:
                raise self.report.fatal(named_at, "files from Git or a registry are not supported", "download the file")
            self._documents[path] = read_documents(path, self.report, named_at=named_at)
            if named_at is not None:
                self.named_paths.add(path)
        return self._documents[path]

    def load(
        self,
        paths: Sequence[Path],
        directory: Path,
        variables: Mapping[str, str],
        chain: tuple[Path, ...] = (),
        named_at: Location | None = None,
    ) -> Node:
        """Return the merged model of files whose relative paths are relative to `directory`.

        Args:
          chain: the files that include these.
        """
        model = Node({}, Location(paths[0], 0))
        for path in paths:
            for document in self._convert(path, directory, variables, named_at):
                entries = dict(document.entries)
                included = self._include(entries.pop("include", None), variables, (*chain, path))
                own = self._extend_all(document.with_value(entries), included, path, variables)
                model = settle(self._merge(model, merge(included, own)))
        return add_build_defaults(resolve_variables(model, variables) if self.interpolates else model, directory)

    def _merge(self, base: Node, override: Node) -> Node:
        return self.report.spend_on(merge(base, override), has_text=False)

    def _convert(self, path: Path, directory: Path, variables: Mapping[str, str], named_at: Location | None) -> list[Node]:
        self._load_count += 1
        if self._load_count > LOAD_COUNT_MAX:
            raise self.report.fatal(named_at or Location(path, 0), f"more than {LOAD_COUNT_MAX} files are included or extended")
        scope = Scope(report=self.report, directory=directory, home=self.home, keeps_variables=not self.interpolates)
        converted = []
        for document in self.documents(path, named_at):
            known_count = len(self.report.errors)
            self.report.spend_on(document)
            interpolated = interpolate(document, variables, self.report) if self.interpolates else document
            # A value that could not be interpolated would cause a second, misleading error.
            if len(self.report.errors) == known_count:
                converted.append(scope.convert(DOCUMENT, interpolated))
        return [document for document in converted if document is not None and document.tag != "!reset"]

    def _include(self, includes: Node | None, variables: Mapping[str, str], chain: tuple[Path, ...]) -> Node:
        model = Node({}, Location(chain[-1], 0))
        for item in includes.elements if includes is not None and includes.tag != "!reset" else ():
            item = settle(item)
            paths = [Path(path) for path in item.value_at("path", default=())]
            if not paths:
                raise self.report.fatal(item.location, "an item of include needs a path")
            if set(paths) & set(chain) or len(chain) > CHAIN_LENGTH_MAX:
                cycle = " -> ".join(path.name for path in (*chain, paths[0]))
                raise self.report.fatal(item.location, f"files include each other: {cycle}")
            directory = Path(item.value_at("project_directory", default=paths[0].parent))
            self.report.check_path(directory, item.location)
            env_files = [Path(path) for path in item.value_at("env_file", default=())] or default_env_files(
                directory, variables
            )
            self.report.spend(item.location, count=len(variables))
            self.named_paths.update(env_files)
            inner = read_variables(env_files, variables, self.report, named_at=item.location)
            loaded = self.load(paths, directory, inner, chain, item.location)
            self._warn_of_conflicts(model, loaded)
            for key, each in loaded.entries.items():
                if key not in (*SECTIONS, "name", "version") and (key == "x-formation" or not key.startswith("x-")):
                    self.report.warn(each.location, f"{key} has no effect in an included file")
            # Of two included definitions, Compose lets the earlier one override the later.
            model = merge(loaded.with_value({key: each for key, each in loaded.entries.items() if key in SECTIONS}), model)
            self.report.spend(item.location, count=sum(len(section.entries) for section in model.entries.values()))
        return settle(model)

    def _warn_of_conflicts(self, model: Node, loaded: Node) -> None:
        for section in SECTIONS:
            for name, each in loaded.entries.get(section, model.with_value({})).entries.items():
                if (other := model.get(section, name)) is None:
                    continue
                if settle(self.report.spend_on(other), (section, name)).plain() != each.plain():
                    self.report.warn(each.location, f"{section}.{name} is also defined at {other.location}; the two are merged")

    def _extend_all(self, document: Node, included: Node, path: Path, variables: Mapping[str, str]) -> Node:
        services = document.get("services")
        if services is None or services.tag == "!reset":
            return document
        visible = included.entries.get("services", services.with_value({})).entries | services.entries
        files = {path: visible}
        extended = {name: self._extend(files, variables, ((path, name),)) for name in services.entries}
        return document.with_value(document.entries | {"services": services.with_value(extended)})

    def _extend(
        self, files: dict[Path, dict[str, Node]], variables: Mapping[str, str], chain: tuple[tuple[Path, str], ...]
    ) -> Node:
        """Return the last service of `chain`, merged into those that it extends. `files` keeps the services of each file."""
        path, name = chain[-1]
        service = files[path][name]
        extends = service.get("extends")
        if extends is None or "!reset" in (extends.tag, service.tag):
            return service
        own = service.with_value({key: each for key, each in service.entries.items() if key != "extends"})
        other, base = Path(settle(extends).value_at("file", default=path)), str(extends.value_at("service"))
        if (other, base) in chain or len(chain) > CHAIN_LENGTH_MAX:
            cycle = " -> ".join((*(name for _, name in chain), base))
            raise self.report.fatal(extends.location, f"services extend each other: {cycle}")
        if other not in files:
            model = Node({}, extends.location)
            for document in self._convert(other, other.parent, variables, extends.location):
                model = self._merge(model, document)
            files[other] = model.entries.get("services", model.with_value({})).entries
        if base not in files[other] or files[other][base].tag == "!reset":
            raise self.report.fatal(
                extends.location, f"services.{name} extends {base[:80]!r}, which {other.name} does not define"
            )
        inherited = self._extend(files, variables, (*chain, (other, base)))
        self.report.spend_on(inherited, has_text=False)
        merged = merge(settle(inherited, ("services", name)), replace(own, tag=""), ("services", name))
        return replace(merged, location=service.location, tag=service.tag)
