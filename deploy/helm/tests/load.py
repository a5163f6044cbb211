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
from typing import Any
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
        self.longest_pause_seconds, ended = max(writer.result() for writer in writers)
        self.verify()
        print(
            f"    {sum(self.acknowledged.values())} rows acknowledged so far, none lost or duplicated;",
            f"longest pause {self.longest_pause_seconds:.2f} s, until {ended}",
        )

    def _write(self, key: str, stop: threading.Event) -> tuple[float, str]:
        """Returns the longest time between two acknowledgements, including the write interval, and when it ended."""
        longest, previous = (0.0, ""), None
        with closing(Connection(self.release, self.address)) as connection:
            while not stop.is_set():
                number = self.acknowledged[key]
                try:
                    connection.call(f"/tables/{TABLE}/rows", {"key": key, "value": str(number)}, f"{key}-{number}")
                except OSError:
                    stop.wait(RETRY_DELAY_SECONDS)
                    continue
                self.acknowledged[key] += 1
                now = time.monotonic()
                longest = max(longest, (now - (previous or now), time.strftime("%TZ", time.gmtime())))
                previous = now
                stop.wait(WRITE_INTERVAL_SECONDS)
        return max(longest, (time.monotonic() - (previous or time.monotonic()), "the end"))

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
