"""Delivers the results of requests to an event loop, without a call into Python from the client's threads."""

from __future__ import annotations

import asyncio
import itertools
from typing import TYPE_CHECKING, Any
from weakref import WeakKeyDictionary, WeakValueDictionary

from ._stela import Completions

if TYPE_CHECKING:
    from ._stela import Request


class _Waiters:
    """The requests that one event loop waits for. The loop's reader keeps this object alive."""

    def __init__(self) -> None:
        self.completions = Completions()
        self.futures: dict[int, asyncio.Future[None]] = {}

    def wake(self) -> None:
        for request_id in self.completions.take():
            future = self.futures.get(request_id)
            if future is not None and not future.done():
                future.set_result(None)


# Each loop maps to a key of `_waiters`. Neither mapping keeps a loop alive, so the socket closes with its loop.
_keys: WeakKeyDictionary[asyncio.AbstractEventLoop, int] = WeakKeyDictionary()
_waiters: WeakValueDictionary[int, _Waiters] = WeakValueDictionary()
_request_ids = itertools.count()


async def wait(request: Request) -> Any:
    """Start a request, and return its result. Cancelling the coroutine cancels the request."""
    loop, request_id = asyncio.get_running_loop(), next(_request_ids)
    key = _keys.setdefault(loop, request_id)
    waiters = _waiters.get(key)
    if waiters is None:
        waiters = _waiters[key] = _Waiters()
        loop.add_reader(waiters.completions.fileno(), waiters.wake)
    finished = waiters.futures[request_id] = loop.create_future()
    try:
        request.start(waiters.completions, request_id)
        await finished
        return request.result()
    finally:
        del waiters.futures[request_id]
        request.cancel()
