"""The differences between the blocking client and the ``asyncio`` client.

Each request is implemented once, as a method of :class:`stela.Client` or :class:`stela.Table`. The method passes
``self._blocking`` to the extension module, which returns either the result or an awaitable, and it processes that value
only through ``self._then``. :mod:`stela.aio` can therefore call the same method on its own objects and await the value.
"""

from __future__ import annotations

import functools
import inspect
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterator
from typing import TYPE_CHECKING, Any, Concatenate, ParamSpec, TypeVar, overload

if TYPE_CHECKING:
    from ._stela import Rows

P = ParamSpec("P")
R = TypeVar("R")


class BlockingExecution:
    """Base class of the objects whose methods block until the response arrives."""

    _blocking = True

    @staticmethod
    def _then(result: Any, convert: Callable[[Any], R]) -> R:
        return convert(result)

    @staticmethod
    def _iterate(rows: Rows) -> Iterator[dict[str, Any]]:
        while rows.wait(True):
            yield from _take_batch(rows)


class AsyncExecution:
    """Base class of the objects whose methods are coroutines."""

    _blocking = False

    @staticmethod
    async def _then(result: Awaitable[Any], convert: Callable[[Any], Any]) -> Any:
        converted = convert(await result)
        # The conversion may itself be a request.
        return await converted if inspect.isawaitable(converted) else converted

    @staticmethod
    async def _iterate(rows: Rows) -> AsyncIterator[dict[str, Any]]:
        while await rows.wait(False):
            for row in _take_batch(rows):
                yield row


def _take_batch(rows: Rows) -> Iterator[dict[str, Any]]:
    for row, error in rows.take():
        if isinstance(error, Exception):
            raise error
        yield row


@overload
def async_method(
    method: Callable[Concatenate[Any, P], R],
) -> Callable[Concatenate[Any, P], Coroutine[Any, Any, R]]: ...
@overload
def async_method(
    method: Callable[Concatenate[Any, P], Any], returns: type[R]
) -> Callable[Concatenate[Any, P], Coroutine[Any, Any, R]]: ...
def async_method(method: Callable[..., Any], returns: type | None = None) -> Callable[..., Any]:
    """Derive a coroutine method, with the same parameters and docstring, from a method of the blocking client.

    ``returns`` is the ``asyncio`` counterpart of the result type, if the two differ.
    """

    @functools.wraps(method)
    async def call(*args: Any, **kwargs: Any) -> Any:
        return await method(*args, **kwargs)

    call.__module__ = "stela.aio"
    if returns is not None:
        call.__annotations__ = {**method.__annotations__, "return": returns}
    return call


def async_iterator_method(
    method: Callable[Concatenate[Any, P], Iterator[R]],
) -> Callable[Concatenate[Any, P], AsyncIterator[R]]:
    """Derive a method that returns an asynchronous iterator from one that returns ``self._iterate(...)``."""

    def call(*args: Any, **kwargs: Any) -> Any:
        return method(*args, **kwargs)

    functools.update_wrapper(call, method)
    call.__module__ = "stela.aio"
    call.__annotations__ = {**method.__annotations__, "return": AsyncIterator[dict[str, Any]]}
    signature = inspect.signature(method).replace(return_annotation="AsyncIterator[dict[str, Any]]")
    call.__signature__ = signature  # type: ignore[attr-defined]
    return call
