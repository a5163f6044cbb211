"""Compares the package with the frozen API reference. New names and new optional parameters are allowed."""

import ast
import inspect
import pkgutil
import re
from inspect import Parameter
from typing import Any, NamedTuple

from released.examples import MANUAL

POSITIONAL = (Parameter.POSITIONAL_ONLY, Parameter.POSITIONAL_OR_KEYWORD)
VARIADIC = (Parameter.VAR_POSITIONAL, Parameter.VAR_KEYWORD)


class Declaration(NamedTuple):
    """A documented name. The details are a function's parameters, a class's base or an attribute's default."""

    kind: str
    name: str
    details: str


def declarations(*, feast: bool) -> list[Declaration]:
    """Return the declarations of ``stela.feast``, or all others.

    Attributes without a default exist only on instances, so the programs read them instead, as python/freeze verifies.
    """
    lines = re.findall(r"^(\w+) ([\w.]+)\((.*)\)$", (MANUAL / "interface.txt").read_text(), re.MULTILINE)
    selected = [Declaration(*line) for line in lines if line[1].startswith("stela.feast.") == feast]
    assert selected, "interface.txt has no declarations"
    return [declaration for declaration in selected if declaration.kind != "attribute" or declaration.details]


def check_attribute(declaration: Declaration, instance: object) -> None:
    """Assert that an attribute of an instance with default settings has its documented default."""
    assert getattr(instance, declaration.name.rpartition(".")[2]) == ast.literal_eval(declaration.details)


def check(declaration: Declaration) -> None:
    """Assert that a type alias, class or function exists, and that it can still be used as documented."""
    kind, name, details = declaration
    current = pkgutil.resolve_name(name)

    if kind == "class":
        base = {"": "object", "NamedTuple": "tuple"}.get(details, details)
        assert base in [ancestor.__name__ for ancestor in current.__mro__], f"{name} must derive from {base}"
    elif kind != "alias":
        is_async = inspect.iscoroutinefunction(current) or inspect.isasyncgenfunction(current)
        assert is_async == (kind == "async"), f"{name} must {'' if kind == 'async' else 'not '}be asynchronous"
        check_parameters(name, details, current)


def check_parameters(name: str, documented: str, function: Any) -> None:
    """Assert that every call that the documented parameters allow still has the same meaning."""
    current = {key: value for key, value in inspect.signature(function).parameters.items() if key != "self"}
    released = inspect.signature(eval(f"lambda {documented}: None")).parameters

    for position, old in enumerate(released.values()):
        if old.kind in VARIADIC:
            kinds = [new.kind for new in current.values()]
            assert old.kind in kinds, f"{name} must accept {old}"
            assert old.kind != Parameter.VAR_POSITIONAL or kinds[position] == old.kind, f"{name} has moved {old}"
            continue

        new = current.get(old.name)
        assert new and new.kind in (old.kind, Parameter.POSITIONAL_OR_KEYWORD), f"{name} must accept {old}"
        assert old.kind not in POSITIONAL or list(current).index(old.name) == position, f"{name} has moved {old}"
        if old.default is ...:
            assert new.default is not Parameter.empty, f"{old.name} of {name} must be optional"
        elif old.default is not Parameter.empty:
            assert new.default == old.default, f"{name} has changed the default of {old}"

    for new in current.values():
        is_optional = new.kind in VARIADIC or new.default is not Parameter.empty
        assert new.name in released or is_optional, f"the new parameter {new.name} of {name} must be optional"
