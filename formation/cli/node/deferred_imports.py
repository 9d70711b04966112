"""Postpones the execution of chosen library modules until something uses them.

With the list in `unused_modules`, an idle node takes 100 MiB instead of 139 MiB, and starts with 0.5 s less CPU time.

`importlib.util.LazyLoader` is not enough, because `from module import name` runs a lazy module at once, and so does the import
of a submodule. Here a module is listed with the names that other modules import from it. Those names are bound to placeholders,
which run the module when they are called. Any other attribute runs it too, so a deferred module still works in full.

A placeholder cannot stand for a base class, an exception or a constant. Do not list such a name.
"""

from __future__ import annotations

import sys
import threading
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import reduce
from importlib import import_module
from importlib.abc import Loader
from importlib.machinery import ModuleSpec, PathFinder
from types import ModuleType
from typing import Any


@contextmanager
def deferred_imports(modules: Mapping[str, Sequence[str]]) -> Iterator[None]:
    """Defer those of the modules that are first imported in this block.

    Args:
      modules: for each module, its functions and classes that get a placeholder, as `name` or `Class.method`. A name
        that is given as `submodule:name` is imported from there at once, without running the package.
    """
    finder = _Finder(modules)
    sys.meta_path.insert(0, finder)
    try:
        yield
    finally:
        sys.meta_path.remove(finder)


class _Finder:
    def __init__(self, modules: Mapping[str, Sequence[str]]) -> None:
        self._modules = modules

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        spec = PathFinder.find_spec(name, path) if name in self._modules and target is None else None
        if spec is None or spec.loader is None:
            return None
        spec.loader = _DeferredLoader(spec.loader, self._modules[name])
        return spec


class _DeferredLoader(Loader):
    """Loads one module. It is the module's `__loader__` until the module has run."""

    def __init__(self, loader: Loader, names: Sequence[str]) -> None:
        self._loader = loader
        self._names = names
        self._lock = threading.RLock()
        self._is_running = False
        self.has_run = False

    def exec_module(self, module: ModuleType) -> None:
        """Bind the placeholders instead of running the module."""
        self._module = module
        vars(module)["__getattr__"] = self._get_missing
        for entry in self._names:
            submodule, _, name = entry.rpartition(":")
            if submodule:
                setattr(module, name, getattr(import_module(f"{module.__name__}.{submodule}"), name))
                continue
            *owners, last = name.split(".")
            placeholder = _Placeholder(last, (), {"_loader": self, "_name": name})
            setattr(reduce(getattr, owners, module), last, placeholder)

    def resolve(self, name: str) -> Any:
        """Run the module if it has not run, and return one of its attributes. After a failure, the next use tries again."""
        module = self._module
        with self._lock:
            if not self.has_run and not self._is_running:
                self._is_running = True
                try:
                    self._loader.exec_module(module)
                finally:
                    self._is_running = False
                if vars(module)["__getattr__"] == self._get_missing:
                    del vars(module)["__getattr__"]
                assert module.__spec__ is not None
                module.__loader__ = module.__spec__.loader = self._loader
                self.has_run = True
            first, *rest = name.split(".")
            if not self.has_run and first not in vars(module):
                raise AttributeError(f"partially initialised module {module.__name__!r} has no attribute {first!r}")
        return reduce(getattr, rest, getattr(module, first))

    def _get_missing(self, name: str) -> Any:
        module = self._module
        # The import system and `inspect` probe for special names.
        if name.startswith("__") and name not in ("__all__", "__version__"):
            raise AttributeError(f"module {module.__name__!r} has no attribute {name!r}")
        if "__path__" in vars(module) and PathFinder.find_spec(name, module.__path__) is not None:
            return import_module(f"{module.__name__}.{name}")
        return self.resolve(name)


class _Placeholder(type):
    """Stands for a function or class. It is a class itself, so that annotations such as `Name | None` can be evaluated."""

    _loader: _DeferredLoader
    _name: str

    def __call__(cls, *arguments: Any, **options: Any) -> Any:
        return cls._loader.resolve(cls._name)(*arguments, **options)

    def __getattr__(cls, name: str) -> Any:
        if name.startswith("_"):
            raise AttributeError(name)
        return cls._loader.resolve(f"{cls._name}.{name}")

    def __instancecheck__(cls, instance: object) -> bool:
        return cls._loader.has_run and isinstance(instance, cls._loader.resolve(cls._name))
