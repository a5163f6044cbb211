"""Writes rows over HTTP, and reads those back that were acknowledged."""

import http.client
import json
import random
import threading
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from typing import Any
from urllib.parse import quote

from engine import wait_until

KEYS = 16
PARTITIONS = 4
MAX_ROWS = 50_000


def call(server: str, path: str, body: object = None, timeout: int = 30) -> Any:
    """Returns the JSON response, or None if the request failed."""
    try:
        with closing(http.client.HTTPConnection(server, timeout=timeout)) as connection:
            connection.request("POST" if body else "GET", path, json.dumps(body) if body else None)
            answer = connection.getresponse()
            return json.load(answer) if answer.status < 300 else None
    except (OSError, http.client.HTTPException):
        return None


def retry_call(server: str, path: str, body: object = None) -> Any:
    """Retries a call until it succeeds."""
    answer = None

    def answered() -> bool:
        nonlocal answer
        answer = call(server, path, body)
        return answer is not None

    wait_until(f"{server}{path} answers", answered)
    return answer


def values(server: str, key: str) -> list[str]:
    """All values of a key of the table t1."""
    found, page = [], ""
    while True:
        answer = retry_call(server, f"/tables/t1/rows?key={key}{page}")
        found += [row["value"] for row in answer["rows"]]
        if not answer.get("next"):
            return found
        page = f"&page={quote(answer['next'])}"


class Ledger:
    """A table with three replicas, and the rows that it must have."""

    def __init__(self, servers: Callable[[], list[str]]) -> None:
        """Creates the table. `servers` returns the current addresses."""
        self.servers = servers
        self.acknowledged: list[int] = []
        retry_call(servers()[0], "/tables", {"name": "t1", "partitions": PARTITIONS, "replicas": 3, "exist_ok": True})

    @contextmanager
    def writing(self) -> Iterator[None]:
        """Writes from before the block until after it, and then checks all rows."""
        done = threading.Event()
        writer = threading.Thread(target=self._write, args=[done])
        writer.start()
        try:
            self.await_progress()
            yield
            self.await_progress()
        finally:
            done.set()
            writer.join()
        self.check()
        print(f"    {len(self.acknowledged)} rows acknowledged, none lost or doubled")

    def _write(self, done: threading.Event) -> None:
        for number in range(MAX_ROWS):
            if done.wait(0.02):
                return
            row = {"key": f"k{number % KEYS}", "value": str(number)}
            servers = self.servers()
            if servers and call(random.choice(servers), "/tables/t1/rows", row, timeout=5):
                self.acknowledged.append(number)

    def await_progress(self) -> None:
        """Waits until every key has taken another row."""
        since = len(self.acknowledged)
        wait_until("all keys take rows", lambda: len({number % KEYS for number in self.acknowledged[since:]}) == KEYS)

    def check(self) -> None:
        """Every acknowledged row is there, and no row twice."""
        expected = set(self.acknowledged)
        found = Counter(int(value) for key in range(KEYS) for value in values(self.servers()[0], f"k{key}"))
        assert expected <= set(found), f"lost: {sorted(expected - set(found))}"
        assert max(found.values()) == 1, f"doubled: {found.most_common(5)}"
