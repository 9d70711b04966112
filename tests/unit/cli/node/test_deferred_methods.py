"""Dataclasses behave the same if their methods are compiled on first use."""

from __future__ import annotations

import copy
import inspect
from contextlib import nullcontext
from dataclasses import FrozenInstanceError, dataclass, field, replace
from types import FunctionType

import pytest

from formation.cli.node.deferred_methods import deferred_methods


@pytest.mark.parametrize("has_slots", [False, True])
@pytest.mark.parametrize("is_deferred", [False, True])
def test_every_method_works_at_its_first_use(is_deferred: bool, has_slots: bool) -> None:
    with deferred_methods() if is_deferred else nullcontext():

        @dataclass(frozen=True, slots=has_slots, order=True)
        class Login:
            """Without a docstring, `dataclass` would read the signature."""

            name: str
            secret: bytes = field(default_factory=bytes, repr=False, kw_only=True)

    class Guest(Login):
        def __init__(self) -> None:
            super().__init__("guest")

    def compiled() -> set[bool]:
        names = ("__init__", "__eq__", "__lt__", "__hash__", "__setattr__", "__delattr__")
        return {isinstance(vars(Login)[name], FunctionType) for name in names}

    assert compiled() == {not is_deferred}
    assert [Guest().name, Guest().secret] == ["guest", b""]
    login = Login("a", secret=b"hidden")
    assert repr(login).endswith("Login(name='a')")
    assert login != Login("a")
    assert login < replace(login, name="b")
    assert len({login, copy.copy(login)}) == 1
    with pytest.raises(FrozenInstanceError):
        login.name = "b"
    with pytest.raises(FrozenInstanceError):
        del login.name
    with pytest.raises(TypeError, match=r"Login.__init__\(\) missing"):
        Login()
    assert compiled() == {True}


def test_a_signature_can_be_read_and_later_classes_are_not_deferred() -> None:
    with deferred_methods():

        @dataclass
        class Early:
            count: int = 1

    @dataclass
    class Late(Early):
        pass

    assert list(inspect.signature(Early).parameters) == ["count"]
    assert Early.__doc__ == "Early(count: 'int' = 1)"
    assert isinstance(vars(Late)["__eq__"], FunctionType)
