"""Gives each step a reference home that works. The steps share one, until a step fails."""

from __future__ import annotations

from collections.abc import Generator, Iterator
from contextlib import ExitStack

import pytest

from tests.e2e.homelab.reference.home import Home, running_home

_HAS_PASSED = pytest.StashKey[bool]()


class SharedHome(ExitStack):
    """Starts a home for the first step that needs one."""

    _home: Home | None = None

    def get(self) -> Home:
        self._home = self._home or self.enter_context(running_home())
        return self._home

    def discard(self) -> None:
        self._home = None
        self.close()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item: pytest.Item) -> Generator[None, None, None]:
    yield
    item.stash[_HAS_PASSED] = True


@pytest.fixture(scope="module")
def shared_home() -> Iterator[SharedHome]:
    with SharedHome() as shared:
        yield shared


@pytest.fixture
def home(shared_home: SharedHome, request: pytest.FixtureRequest) -> Iterator[Home]:
    yield shared_home.get()
    if _HAS_PASSED not in request.node.stash:
        shared_home.discard()
