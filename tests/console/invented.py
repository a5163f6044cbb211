"""A server with the real page and invented data, for states that a small cluster does not have."""

import json
import re
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from threading import Thread
from typing import Any

CONSOLE = Path(__file__).parents[2] / "meta/src/console"
KINDS = {".html": "text/html", ".css": "text/css", ".js": "text/javascript"}
TABLETS = [f"127.0.0.{n}:9527" for n in range(1, 7)]


def policy() -> str:
    """The Content-Security-Policy of the nameserver."""
    text = re.search(r'const POLICY: &str = "(.*?)";', (CONSOLE / "mod.rs").read_text(), re.DOTALL)
    assert text is not None
    return re.sub(r"\\\s+", "", text.group(1))


def table(name: str, partitions: int, lost: int | None, entries: int) -> dict[str, Any]:
    """A table with three replicas of each partition, of which a tablet may have been lost."""
    places = [[(pid + n) % len(TABLETS) for n in range(3)] for pid in range(partitions)]
    states = "".join("1" if lost in place else "0" for place in places)
    counts = [states.count(str(n)) for n in range(4)]
    in_sync = [[-1 - n if n == lost else n for n in sorted(place, key=lambda n: n == lost)] for place in places]
    offsets = [entries + pid for pid in range(partitions)]
    return {
        "db": "", "name": name, "replicas": 3, "partitions": counts, "rows": sum(offsets), "memory": sum(offsets) * 60,
        "entries": sum(offsets), "map": {"states": states, "replicas": in_sync, "offsets": offsets, "reasons": []},
    }  # fmt: skip


def cluster(sizes: dict[str, int], lost: int | None = None, why: str = "") -> dict[str, Any]:
    """The answer of a nameserver. `lost`: a tablet that is offline; `why`: why an operation failed."""
    now = time.time()
    tables = [table(name, size, lost, int(now * 7) % 1_000_000) for name, size in sorted(sizes.items())]
    counts = [sum(t["partitions"][n] for t in tables) for n in range(4)]
    good = {"level": "good", "text": "All is well.", "more": []}
    bad = {"level": "warning", "text": f"1 tablet is offline: {TABLETS[lost or 0]}.", "more": []}
    nameserver = {"endpoint": "127.0.0.1:6527", "leads": True, "votes": True, "answers": True, "behind": 0}
    nameserver["version"] = "0.1.0+3aefb4a12345"
    tablet = {"age_ms": 90_000, "leads": 1, "follows": 2, "leaving": False, "unreachable": "", "version": ""}
    failed = {
        "id": 7, "kind": "kMigrateOP", "db": "", "table": next(iter(sizes)), "pid": 3, "tablets": TABLETS[:2],
        "task": "kLoadTable", "age_s": 60, "why": why,
    }  # fmt: skip
    return {
        "at": int(now * 1000),
        "cluster": "mock",
        "endpoint": "127.0.0.1:6527",
        "version": "0",
        "verdict": good if lost is None else bad,
        "nameservers": [nameserver],
        "tablets": {
            "rows": [{"endpoint": at, "healthy": n != lost, **tablet} for n, at in enumerate(TABLETS)],
            "all": len(TABLETS),
        },
        "tables": {"rows": tables, "all": len(tables)},
        "partitions": counts,
        "running": {"rows": [], "all": 0},
        "failed": {"rows": [failed] if why else [], "all": 1 if why else 0},
        "backup_s": None,
    }


class Invented:
    """The server. `shown` has the arguments of `cluster`, and `status` is the HTTP status of its answers."""

    def __init__(self) -> None:
        """Starts it on a free port."""
        self.shown: dict[str, Any] = {"sizes": {"t": 8}}
        self.status = 200
        server = self

        class Handler(BaseHTTPRequestHandler):
            def do_GET(self) -> None:
                server.answer(self)

            def log_message(self, *_: object) -> None:
                pass

        self._server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
        self.url = f"http://127.0.0.1:{self._server.server_port}/console"
        Thread(target=self._server.serve_forever, daemon=True).start()

    def answer(self, call: BaseHTTPRequestHandler) -> None:
        """Answers a request for data or for a file of the page."""
        name = call.path.removeprefix("/console").strip("/") or "console.html"
        file = CONSOLE / "page" / Path(name).name
        if name == "data":
            status, kind, body = self.status, "application/json", json.dumps(cluster(**self.shown)).encode()
        elif file.exists():
            status, kind, body = 200, KINDS[file.suffix], file.read_bytes()
        else:
            status, kind, body = 404, "text/plain", b""
        call.send_response(status)
        call.send_header("Content-Type", kind)
        call.send_header("Content-Length", str(len(body)))
        call.send_header("Content-Security-Policy", policy())
        call.end_headers()
        call.wfile.write(body)

    def stop(self) -> None:
        """Ends the server: its port refuses connections from then on."""
        self._server.shutdown()
        self._server.server_close()
