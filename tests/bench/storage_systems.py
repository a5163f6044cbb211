"""The systems that the storage benchmark measures: Stela with one tablet, VictoriaMetrics and embedded ClickHouse."""

import base64
import http.client
import importlib
import io
import json
import pathlib
import sys
import tempfile
import threading
import time
import urllib.parse
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from typing import Any

import pyarrow as pa  # type: ignore[import-untyped]
import pyarrow.csv  # type: ignore[import-untyped]
import pyarrow.parquet as pq  # type: ignore[import-untyped]
from cluster import METRICS_PATH, cpu_seconds, run
from data_sets import START_MS, TIMESTAMP, Files
from harness import Processes, free_port, wait_until

PARTITIONS, LOAD_BATCH_ROWS = 8, 10_000
# Background work is considered finished when nothing has changed for this long.
QUIET_SECONDS = 2
BACKGROUND_TIMEOUT_SECONDS = 1800
HEAP_SAMPLE_INTERVAL_SECONDS = 0.02
COLUMN_TYPES = {pa.string(): "string", pa.float64(): "double", TIMESTAMP: "timestamp"}


class Server:
    """A server process that listens for HTTP on 127.0.0.1. It is killed when `cleanup` is closed."""

    def __init__(self, command: list[str], port: int, log: pathlib.Path, cleanup: ExitStack) -> None:
        """Starts the process."""
        self.command = command
        self.port = port
        self.name = log.stem
        self.processes = cleanup.enter_context(Processes(log.parent))
        self.log = self.processes.log(self.name)

        self.start()
        cleanup.callback(self.kill)

    def start(self) -> None:
        """Starts the process, without waiting until it is ready."""
        self.process = self.processes.start(self.name, self.command)
        self.connection = http.client.HTTPConnection("127.0.0.1", self.port, timeout=BACKGROUND_TIMEOUT_SECONDS)
        self.last_used = time.monotonic()

    def kill(self) -> None:
        """Sends SIGKILL, and waits until the process has exited."""
        self.process.kill()
        self.process.wait()
        self.connection.close()

    def check_running(self) -> None:
        """Exits with the end of the server's log if the process has exited."""
        if self.process.poll() is not None:
            tail = self.log.read_text(errors="replace")[-2000:]
            sys.exit(f"{' '.join(self.command)} exited with status {self.process.returncode}:\n{tail}")

    def request(self, path: str, body: bytes | None = None, **query: object) -> bytes:
        """Sends a request, which must succeed, and returns the body of the response."""
        self.check_running()
        if time.monotonic() - self.last_used > 10:
            self.connection.close()  # The server may have closed an idle connection.
        target = f"{path}?{urllib.parse.urlencode(query)}" if query else path
        try:
            self.connection.request("GET" if body is None else "POST", target, body)
            response = self.connection.getresponse()
            content = response.read()
        except OSError:
            self.connection.close()
            raise
        self.last_used = time.monotonic()
        if response.status >= 300:
            raise ConnectionError(f"{target} failed with status {response.status}: {content[:500]!r}")
        return content

    def responds(self, path: str) -> bool:
        """Returns whether a request succeeds."""
        with suppress(ConnectionError):
            self.request(path)
            return True
        return False

    def metric(self, name: str) -> float | None:
        """Returns the sum of a metric over its labels, or the value of one series. Returns None if it is absent."""
        samples = [line.rpartition(" ") for line in self.request(METRICS_PATH).decode().splitlines()]
        values = [float(value) for series, _, value in samples if name in (series, series.partition("{")[0])]
        return sum(values) if values else None

    def cpu_seconds(self) -> float:
        """Returns the CPU time of all threads."""
        return cpu_seconds([self.process.pid])

    def proc_field(self, file: str, name: str) -> int:
        """Returns a number from a file in /proc/PID, or 0 if the process has exited and the field is gone."""
        with open(f"/proc/{self.process.pid}/{file}") as lines:
            return next((int(line.split()[1]) for line in lines if line.startswith(f"{name}:")), 0)

    def heap_mib(self) -> float:
        """Returns the anonymous resident memory, which excludes memory-mapped files."""
        return self.proc_field("status", "RssAnon") / 1024

    @contextmanager
    def heap_samples(self) -> Iterator[list[float]]:
        """Yields a list to which a thread appends the heap size while the context is open."""
        samples, finished = [self.heap_mib()], threading.Event()

        def sample() -> None:
            with suppress(OSError):
                while not finished.wait(HEAP_SAMPLE_INTERVAL_SECONDS):
                    samples.append(self.heap_mib())

        sampler = threading.Thread(target=sample)
        sampler.start()
        try:
            yield samples
        finally:
            finished.set()
            sampler.join()


def temporary_directory(cleanup: ExitStack) -> pathlib.Path:
    """Creates a directory that is removed when `cleanup` is closed."""
    return pathlib.Path(cleanup.enter_context(tempfile.TemporaryDirectory()))


def encode_rows(batch: pa.RecordBatch) -> bytes:
    """Returns the rows as JSON. The strings of the data sets need no escaping."""
    if pa.binary() in batch.schema.types:
        rows = zip(*(column.to_pylist() for column in (batch[0], batch[1].cast(pa.int64()), batch[2])), strict=True)
        template = b'{"key":"%s","time":%d,"value":{"base64":"%s"}}'
        return b"\n".join(template % (key.encode(), at, base64.b64encode(value)) for key, at, value in rows)
    # A line of CSV with quoted strings is the content of a JSON array, and pyarrow formats it far faster than Python.
    numeric = batch.set_column(1, "time", batch[1].cast(pa.int64()))
    pyarrow.csv.write_csv(numeric, lines := io.BytesIO(), pyarrow.csv.WriteOptions(include_header=False))
    return b"[[%s]]" % lines.getvalue().rstrip().replace(b"\n", b"],[")


class Stela:
    """One nameserver and one tablet with the table `t`. HTTP requests for rows go through the nameserver."""

    def __init__(self, binary: str, tablet_flags: Sequence[str], cleanup: ExitStack) -> None:
        """Starts both servers, and waits for the highest format level that they support."""
        self.binary, self.directory, self.rows = binary, temporary_directory(cleanup), 0
        port = free_port()
        self.client_flag = f"--nameservers=127.0.0.1:{port}"

        def start(role: str, port: int, *flags: str) -> Server:
            command = [binary, role, f"--endpoint=127.0.0.1:{port}", f"--db_root_path={self.directory / role}"]
            # A long timeout keeps a busy machine from causing a failover.
            command += [self.client_flag, "--tablet_heartbeat_timeout=10000", *flags]
            server = Server(command, port, self.directory / f"{role}.log", cleanup)
            wait_until(f"the {role} of {binary} responds", lambda: server.responds("/livez"))
            server.processes.wait_until_ready(server.name)
            return server

        self.nameserver = start("nameserver", port, "--bootstrap")
        self.tablet = start("tablet", free_port(), "--threads=1", "--make_snapshot_time=24", *tablet_flags)
        wait_until("the tablet is ready", lambda: self.tablet.responds("/readyz"))
        wait_until("the cluster has its highest format level", self.has_highest_level)
        # A new tablet fills its first log segments with zeros, which is not a cost of the rows that are loaded next.
        written = -1
        while written != (written := self.tablet.proc_field("io", "wchar") >> 20):
            time.sleep(0.3)

    def has_highest_level(self) -> bool:
        """Returns whether the active format level is the one that the binary reports in `stela_build_info`."""
        level = self.nameserver.metric("stela_format_level") or 0
        return f'level="{level:.0f}"'.encode() in self.nameserver.request(METRICS_PATH)

    def create_table(self, schema: pa.Schema | None) -> None:
        """Creates the table. With a schema, the first two columns are the key and the time of its index."""
        table: dict[str, object] = {"name": "t", "partitions": PARTITIONS, "replicas": 1}
        if schema is not None:
            table["columns"] = [{"name": field.name, "type": COLUMN_TYPES[field.type]} for field in schema]
            table["indexes"] = [{"columns": schema.names[:1], "time": schema.names[1]}]
        self.nameserver.request("/tables", json.dumps(table).encode())

    def load(self, files: Files) -> None:
        """Writes the rows in order. The next batch is encoded while the servers handle the current one."""
        with ThreadPoolExecutor(1) as sender:
            pending = None
            for path in files.paths:
                for batch in pq.read_table(path).to_batches(LOAD_BATCH_ROWS):
                    body = encode_rows(batch)
                    if pending:
                        pending.result()
                    pending = sender.submit(self.nameserver.request, "/tables/t/rows", body)
            if pending:
                pending.result()
        self.rows += files.rows
        self.check_row_count()

    def check_row_count(self) -> None:
        """Exits unless the tablet has exactly the rows that were written."""
        wait_until(f"the tablet has all {self.rows} rows", lambda: self.tablet.metric("stela_tablet_rows") == self.rows)

    def put(self, row: Sequence[object]) -> None:
        """Writes one row."""
        self.nameserver.request("/tables/t/rows", json.dumps([row]).encode())
        self.rows += 1

    def read(self, **query: object) -> list[dict[str, Any]]:
        """Returns rows, or the result of an aggregate query."""
        return json.loads(self.nameserver.request("/tables/t/rows", None, **query))["rows"]

    def get(self, key: str) -> None:
        """Reads the newest row of a key, which must exist."""
        if not self.read(key=key, newest="true"):
            sys.exit(f"{self.binary} returned no row for the key {key}")

    def averages(self, grouped: str, averaged: str) -> dict[str, float]:
        """Runs the group-by query."""
        return {row[grouped]: row[f"avg_{averaged}"] for row in self.read(by=grouped, avg=averaged)}

    def cpu_seconds(self) -> float:
        """Returns the CPU time of both servers, because the nameserver merges and formats the results of a query."""
        return self.tablet.cpu_seconds() + self.nameserver.cpu_seconds()

    def snapshot_files(self) -> dict[pathlib.Path, int]:
        """Returns the sizes of the snapshots, manifests and runs."""
        sizes = {}
        for path in self.directory.glob("tablet/snapshots/*/*"):
            with suppress(FileNotFoundError):  # A merge has just removed the file.
                sizes[path] = path.stat().st_size
        return sizes

    def make_snapshots(self) -> None:
        """Runs `makesnapshot` for each partition, and waits until the operations are done."""

        def shell(command: str) -> str:
            return run([self.binary, "ns-client", self.client_flag, f"--cmd={command}"])

        def is_done() -> bool:
            operations = [line for line in shell("showopstatus").splitlines() if "kMakeSnapshotOP" in line]
            if failed := [line for line in operations if "kFailed" in line or "kCanceled" in line]:
                sys.exit(f"makesnapshot failed: {failed[0].strip()}")
            return all("kDone" in line for line in operations)

        for partition in range(PARTITIONS):
            if "MakeSnapshot ok" not in (response := shell(f"makesnapshot t {partition}")):
                sys.exit(f"makesnapshot failed for partition {partition}: {response.strip()}")
        wait_until("makesnapshot has finished", is_done, BACKGROUND_TIMEOUT_SECONDS)

    def wait_until_idle(self) -> None:
        """Waits until no merge runs and the files have stopped changing. Binaries without runs lack the gauge."""
        last_files, last_activity = self.snapshot_files(), time.monotonic()

        def is_idle() -> bool:
            nonlocal last_files, last_activity
            files = self.snapshot_files()
            is_writing = any(path.suffix in (".tmp", ".merging") for path in files)
            if files != last_files or is_writing or self.tablet.metric("stela_tablet_running_merges"):
                last_files, last_activity = files, time.monotonic()
            return time.monotonic() - last_activity >= QUIET_SECONDS

        wait_until("flushes and merges have finished", is_idle, BACKGROUND_TIMEOUT_SECONDS)

    def restart_after_kill(self, keys: Sequence[str]) -> float:
        """Returns the seconds from the start of a killed tablet until it leads all partitions and has served `keys`."""
        self.tablet.kill()
        started = time.monotonic()
        self.tablet.start()

        def leads_all() -> bool:
            with suppress(ConnectionError):
                return self.tablet.metric('stela_tablet_replicas{state="leading"}') == PARTITIONS
            return False

        wait_until("the tablet serves after the restart", leads_all, BACKGROUND_TIMEOUT_SECONDS)
        for key in keys:
            self.get(key)
        seconds = time.monotonic() - started
        self.check_row_count()
        return seconds


class VictoriaMetrics:
    """A single-node VictoriaMetrics without its result cache. Each numeric column of each key is a series."""

    def __init__(self, files: Files, cleanup: ExitStack) -> None:
        """Starts the server, loads the files, and merges all parts."""
        directory, port = temporary_directory(cleanup), free_port()
        command = ["victoria-metrics", f"-httpListenAddr=127.0.0.1:{port}", f"-storageDataPath={directory}/data"]
        command += ["-retentionPeriod=100y", "-search.disableCache", "-search.maxQueryDuration=10m"]
        self.server = server = Server(command, port, directory / "server.log", cleanup)
        wait_until("victoria-metrics responds", lambda: server.responds("/health"))
        key, _, *fields = pq.read_schema(files.paths[0]).names
        columns = [f"1:label:{key}", "2:time:unix_ms", *(f"{n}:metric:{name}" for n, name in enumerate(fields, 3))]
        options = pyarrow.csv.WriteOptions(include_header=False, quoting_style="none")
        for path in files.paths:
            table = pq.read_table(path)
            table = table.set_column(1, "time", table.column(1).cast(pa.int64()))
            self.last_time_ms = table.column(1)[-1].as_py()
            for batch in table.to_batches(LOAD_BATCH_ROWS):
                pyarrow.csv.write_csv(batch, body := io.BytesIO(), options)
                server.request("/api/v1/import/csv", body.getvalue(), format=",".join(columns))

        def is_searchable() -> bool:
            server.request("/internal/force_flush")
            return sum(self.over_all_time("count_over_time", key, fields[-1]).values()) == files.rows

        wait_until("victoria-metrics returns all rows", is_searchable)
        server.request("/internal/force_merge")
        wait_until(
            "victoria-metrics has finished its merge",
            lambda: "successfully finished" in server.log.read_text(),
            BACKGROUND_TIMEOUT_SECONDS,
        )

    def over_all_time(self, function: str, label: str, metric: str) -> dict[str, float]:
        """Applies a rollup function to all samples of each series of a metric."""
        query = f"{function}({metric}[{(self.last_time_ms - START_MS) // 1000 + 1}s])"
        response = json.loads(self.server.request("/api/v1/query", query=query, time=self.last_time_ms // 1000))
        return {series["metric"][label]: float(series["value"][1]) for series in response["data"]["result"]}

    def averages(self, grouped: str, averaged: str) -> dict[str, float]:
        """Runs the group-by query. `grouped` must be the key."""
        return self.over_all_time("avg_over_time", grouped, averaged)

    def cpu_seconds(self) -> float:
        """Returns the CPU time of the server."""
        return self.server.cpu_seconds()


class ClickHouse:
    """A MergeTree table in chdb, which runs inside this process, with one thread per query."""

    def __init__(self, files: Files, cleanup: ExitStack) -> None:
        """Loads the files, and merges all parts."""
        directory = temporary_directory(cleanup)
        config = directory / "config.xml"
        config.write_text("<clickhouse><send_crash_reports><enabled>false</enabled></send_crash_reports></clickhouse>")
        self.session = importlib.import_module("chdb.session").Session(f"{directory}/data?config-file={config}")
        cleanup.callback(self.session.close)
        key, time_column, *others = pq.read_schema(files.paths[0])
        columns = [f"{key.name} String CODEC(ZSTD)", f"{time_column.name} DateTime64(3) CODEC(Delta, ZSTD)"]
        types = {pa.string(): "LowCardinality(String)", pa.float64(): "Float64"}
        columns += [f"{field.name} {types[field.type]} CODEC(ZSTD)" for field in others]
        for statement in (
            "CREATE DATABASE bench",
            f"CREATE TABLE bench.t ({', '.join(columns)}) ENGINE MergeTree ORDER BY ({key.name}, {time_column.name})",
            *(f"INSERT INTO bench.t SELECT * FROM file('{path}', Parquet)" for path in files.paths),
            "OPTIMIZE TABLE bench.t FINAL",
            "SET max_threads = 1",
        ):
            self.session.query(statement)

    def averages(self, grouped: str, averaged: str) -> dict[str, float]:
        """Runs the group-by query."""
        result = self.session.query(f"SELECT {grouped}, avg({averaged}) FROM bench.t GROUP BY 1", "JSONCompactEachRow")
        return dict(json.loads(line) for line in result.bytes().splitlines())

    def cpu_seconds(self) -> float:
        """Returns the CPU time of this process, which includes parsing the result."""
        return time.process_time()
