"""Compiles the generated methods of a dataclass when they are first used.

`dataclasses` writes the source of up to six methods per class, and compiles it at every start, because no bytecode cache covers
it. For a node's 650 classes that takes a quarter of the start-up time, and most of the methods are never called.

The same source is compiled here, only later. Source that does not have the form of Python 3.11 to 3.13 is compiled at once.
"""

from __future__ import annotations

import dataclasses
import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import FunctionType
from typing import Any

# The source defines only this function. It returns one method, or since Python 3.13 a tuple of all.
_FACTORY = "__create_fn__"
_LAST_LINE = re.compile(r" return (?:(?P<one>\w+)|\((?P<all>[\w,]+),\))")


@contextmanager
def deferred_methods() -> Iterator[None]:
    """Defer the methods of the dataclasses that are defined in this block."""
    # A module's own name hides the built-in one.
    vars(dataclasses)["exec"] = _define_factory
    try:
        yield
    finally:
        del vars(dataclasses)["exec"]


def _define_factory(source: str, module: dict[str, Any] | None, target: dict[str, Any]) -> None:
    returned = _LAST_LINE.fullmatch(source, source.rfind("\n") + 1)
    if returned is None or not source.startswith(f"def {_FACTORY}("):
        _execute(source, module, target)
        return

    def make_placeholders(**arguments: Any) -> _Method | tuple[_Method, ...]:
        factory = _Factory(source, module, arguments)
        if returned["one"]:
            return _Method(returned["one"], factory, 0)
        return tuple(_Method(name, factory, index) for index, name in enumerate(returned["all"].split(",")))

    target[_FACTORY] = make_placeholders


def _execute(source: str, module: dict[str, Any] | None, target: dict[str, Any]) -> None:
    # This file's `__future__` import would turn the annotations into strings.
    exec(compile(source, "<string>", "exec", dont_inherit=True), module, target)  # noqa: S102 - as `dataclasses` would


class _Factory:
    """A postponed call of the generated function. Threads that race get equivalent methods."""

    __slots__ = ("_arguments", "_methods", "_module", "_source")

    def __init__(self, source: str, module: dict[str, Any] | None, arguments: dict[str, Any]) -> None:
        self._source, self._module, self._arguments = source, module, arguments
        self._methods: tuple[FunctionType, ...] = ()

    def method(self, index: int) -> FunctionType:
        if not self._methods:
            defined: dict[str, Callable[..., Any]] = {}
            _execute(self._source, self._module, defined)
            result = defined[_FACTORY](**self._arguments)
            self._methods = result if isinstance(result, tuple) else (result,)
        return self._methods[index]


class _Method:
    """Stands for a method, and replaces itself with it at the first access, so that later calls cost nothing extra."""

    def __init__(self, name: str, factory: _Factory, index: int) -> None:
        self.__name__, self._factory, self._index = name, factory, index

    def __get__(self, instance: object, owner: type) -> Any:
        method = self._factory.method(self._index)
        for base in owner.__mro__:
            if vars(base).get(self.__name__) is self:
                method.__qualname__ = f"{base.__qualname__}.{self.__name__}"
                setattr(base, self.__name__, method)
        return method.__get__(instance, owner)

    def __call__(self, /, *arguments: Any, **options: Any) -> Any:
        """Before Python 3.13, `__repr__` is called through a wrapper."""
        return self._factory.method(self._index)(*arguments, **options)
