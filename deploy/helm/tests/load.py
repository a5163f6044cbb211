"""Writes rows through the release's Service, and checks that the acknowledged ones are stored exactly once."""

import base64
import http.client
import json
import socket
import ssl
import threading
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from datetime import UTC, datetime
from typing import Any, NamedTuple
from urllib.parse import quote

from release import NAME, Release
from shell import wait_until

TABLE = "load"
PARTITIONS = 6
# One key per partition. Each has its own writer, so a pause of one partition is not hidden by progress in the others.
KEYS = ["key1", "key6", "key2", "key7", "key10", "key0"]
WRITE_INTERVAL_SECONDS = 0.1
RETRY_DELAY_SECONDS = 0.02
REQUEST_TIMEOUT_SECONDS = 10
MAX_PRINTED_ATTEMPTS = 5


class Pause(NamedTuple):
    """The time between two acknowledgements of a key, including the write interval, and the requests within it."""

    seconds: float
    ended: str
    attempts: list[str]


def time_of_day() -> str:
    """Returns the current time as the servers' logs show it."""
    return datetime.now(UTC).time().isoformat(timespec="milliseconds") + "Z"


class Connection(http.client.HTTPConnection):
    """A keep-alive HTTPS connection that verifies the Service's name and logs in as the administrator."""

    def __init__(self, release: Release, address: str, port: int = 6527) -> None:
        """Connects at the first request, and again after a failure."""
        super().__init__(release.service, port)
        self.address = address
        self.tls = ssl.create_default_context(cafile=release.ca)
        self.headers = {"Authorization": "Basic " + base64.b64encode(b"root:" + release.password.read_bytes()).decode()}

    def connect(self) -> None:
        """Uses the address, because the test's own resolver does not know the cluster's names."""
        plain = socket.create_connection((self.address, self.port), REQUEST_TIMEOUT_SECONDS)
        plain.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.sock = self.tls.wrap_socket(plain, server_hostname=self.host)

    def call(self, path: str, body: object = None, idempotency_key: str = "") -> Any:
        """Returns the JSON of a successful response, and raises OSError otherwise."""
        headers = self.headers | ({"Idempotency-Key": idempotency_key} if idempotency_key else {})
        try:
            self.request("POST" if body else "GET", path, json.dumps(body) if body else None, headers)
            response = self.getresponse()
            text = response.read().decode()
        except (OSError, http.client.HTTPException) as error:
            self.close()
            raise OSError(f"{path}: {error!r}") from error
        if response.status != 200:
            raise OSError(f"{path}: status {response.status}: {text}")
        return json.loads(text)


class Load:
    """One table, and the number of rows that were acknowledged for each key. A row's value is its sequence number."""

    def __init__(self, release: Release) -> None:
        """Creates the table. With min_insync=2, a restart that leaves one replica in sync shows as a pause."""
        self.release = release
        self.find_service()
        self.acknowledged = dict.fromkeys(KEYS, 0)
        self.longest_pause_seconds = 0.0
        with closing(Connection(release, self.address)) as connection:
            connection.call("/tables", {"name": TABLE, "partitions": PARTITIONS, "replicas": 3, "min_insync": 2})

    def find_service(self) -> None:
        """Looks up the address of the Service, which changes with each installation."""
        self.address = self.release.kubectl("get", "service", NAME, "--output=jsonpath={.spec.clusterIP}")

    @contextmanager
    def running(self) -> Iterator[None]:
        """Writes before, during and after the block. Then checks all rows, and sets longest_pause_seconds."""
        stop = threading.Event()
        with ThreadPoolExecutor(len(KEYS)) as pool:
            writers = [pool.submit(self._write, key, stop) for key in KEYS]
            try:
                self._wait_for_progress()
                yield
                self._wait_for_progress()
            finally:
                stop.set()
        longest = max(writer.result() for writer in writers)
        self.longest_pause_seconds = longest.seconds
        self.verify()
        print(
            f"    {sum(self.acknowledged.values())} rows acknowledged so far, none lost or duplicated;",
            f"longest pause {longest.seconds:.2f} s, until {longest.ended}",
        )
        for attempt in longest.attempts[-MAX_PRINTED_ATTEMPTS:]:
            print(f"      {attempt}")

    def _write(self, key: str, stop: threading.Event) -> Pause:
        """Writes the key's rows until the event is set, and returns the longest pause."""
        longest = Pause(0.0, "", [])
        last_acknowledged = None
        attempts: list[str] = []
        with closing(Connection(self.release, self.address)) as connection:
            while not stop.is_set():
                number = self.acknowledged[key]
                attempt = f"{time_of_day()}: {'connection and request' if connection.sock is None else 'request'}"
                try:
                    connection.call(f"/tables/{TABLE}/rows", {"key": key, "value": str(number)}, f"{key}-{number}")
                except OSError as error:
                    attempts.append(f"{attempt} failed at {time_of_day()}: {error}")
                    stop.wait(RETRY_DELAY_SECONDS)
                    continue

                self.acknowledged[key] += 1
                now = time.monotonic()
                attempts.append(f"{attempt} succeeded")
                longest = max(longest, Pause(now - (last_acknowledged or now), time_of_day(), attempts))
                last_acknowledged = now
                attempts = []
                stop.wait(WRITE_INTERVAL_SECONDS)

        now = time.monotonic()
        return max(longest, Pause(now - (last_acknowledged or now), "the end", attempts))

    def _wait_for_progress(self) -> None:
        before = dict(self.acknowledged)
        wait_until("every key accepts rows", lambda: all(self.acknowledged[key] > before[key] + 1 for key in KEYS))

    def verify(self) -> None:
        """Checks that every acknowledged row is stored, and no row twice."""
        with closing(Connection(self.release, self.address)) as connection:
            for key, count in self.acknowledged.items():
                stored = Counter(self._read(connection, key))
                lost = [number for number in range(count) if number not in stored]
                assert not lost, f"{key} lost the rows {lost}"
                assert max(stored.values()) == 1, f"{key} has duplicates: {stored.most_common(3)}"

    @staticmethod
    def _read(connection: Connection, key: str) -> Iterator[int]:
        path = f"/tables/{TABLE}/rows?key={key}"
        page = connection.call(path)
        while True:
            yield from (int(row["value"]) for row in page["rows"])
            if not page.get("next"):
                return
            page = connection.call(f"{path}&page={quote(page['next'])}")
