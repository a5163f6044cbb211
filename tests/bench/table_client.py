"""Sends the requests of `request_kinds` over HTTP, and checks their responses."""

import http.client
import json
import sys
from collections.abc import Sequence

from cluster import RunningCluster
from request_kinds import CALLERS, Request, Table

REQUEST_TIMEOUT_SECONDS = 120


class TableClient:
    """Creates a table with one partition and one replica, and sends requests to it."""

    def __init__(self, running: RunningCluster, name: str, table: Table) -> None:
        """Creates the table without rows."""
        self.running = running
        self.name = name
        self.connections = [
            http.client.HTTPConnection("127.0.0.1", running.base_port, timeout=REQUEST_TIMEOUT_SECONDS)
            for _ in range(CALLERS)
        ]

        columns = {"id": "string", "at": "timestamp", **table.columns}
        definition = {
            "name": name,
            "partitions": 1,
            "replicas": 1,
            "columns": [{"name": column, "type": column_type} for column, column_type in columns.items()],
            "indexes": [{"columns": ["id"], "time": "at"}],
        }
        creation = Request("POST", "/tables", json.dumps(definition).encode(), lambda response: response["code"] == 0)
        self.connections[0].request(creation.method, creation.path, creation.body)
        self._check_response(self.connections[0], creation)

    def close(self) -> None:
        """Closes the connections. The next requests reopen them."""
        for connection in self.connections:
            connection.close()

    def send(self, requests: Sequence[Request]) -> None:
        """Sends requests concurrently, so that the cost of waking the tablet does not hide that of a request."""
        for first in range(0, len(requests), CALLERS):
            in_flight = list(zip(self.connections, requests[first:], strict=False))
            for connection, request in in_flight:
                connection.request(request.method, f"/tables/{self.name}/{request.path}", request.body)
            for connection, request in in_flight:
                self._check_response(connection, request)

    def _check_response(self, connection: http.client.HTTPConnection, request: Request) -> None:
        response = connection.getresponse()
        content = response.read()
        if response.status != 200 or not request.is_correct(json.loads(content)):
            sys.exit(f"{self.running.binary} answered {request.method} {request.path} incorrectly: {content[:500]!r}")
