"""Runs the frozen examples of the manual."""

import ast
import asyncio
import inspect
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any

MANUAL = Path(__file__).parent / "manual"
#: The address at which most examples expect their cluster.
LOCAL = "127.0.0.1:6527"


def source(name: str, addresses: Mapping[str, str]) -> str:
    """Return an example with the addresses of test servers. An address without a replacement is an error."""
    return re.sub(r"[\d.]+:6527", lambda address: addresses[address[0]], (MANUAL / name).read_text())


def run(name: str, variables: dict[str, Any], addresses: Mapping[str, str] | None = None) -> list[Any]:
    """Run an example, which reads and sets ``variables``, and return the values of its top-level expressions."""
    tree = ast.parse(source(name, addresses or {}))
    for statement in tree.body:
        if isinstance(statement, ast.Expr):
            statement.value = ast.Call(ast.Name("record_value", ast.Load()), [statement.value], [])

    values: list[Any] = []
    variables["record_value"] = values.append
    code = compile(ast.fix_missing_locations(tree), str(MANUAL / name), "exec", ast.PyCF_ALLOW_TOP_LEVEL_AWAIT)
    if inspect.iscoroutine(coroutine := eval(code, variables)):
        asyncio.run(coroutine)
    return values
