#!/usr/bin/env python3
"""Compares the start times of Stela and Redis with the same number of records:

    tests/bench/restart.py [RECORDS]

Redis (redis-server in PATH) gets a sorted set for each key, 100 members of 100 bytes each, one ZADD per member, and is
started from its append-only file and from its RDB file; the storage engine is measured by its own benchmark. Timing
stops when the first read is served. RECORDS defaults to 10 million. Both use one process and at most two cores.
"""

import pathlib
import re
import shutil
import socket
import subprocess
import sys
import tempfile
import time

PER_KEY = 100
VALUE = 100
PORT = 6421


def command(*words):
    return b"*%d\r\n" % len(words) + b"".join(b"$%d\r\n%s\r\n" % (len(w), w) for w in words)


def start(directory, append_only):
    """Starts Redis. Returns the process and the time until it served its first read."""
    started = time.monotonic()
    redis = subprocess.Popen(
        [
            "redis-server",
            "--port",
            str(PORT),
            "--bind",
            "127.0.0.1",
            "--save",
            "",
            "--dir",
            directory,
            "--appendonly",
            append_only,
            "--auto-aof-rewrite-percentage",
            "0",
        ],
        stdout=subprocess.DEVNULL,
    )
    while True:
        try:
            reply = send_request(command(b"ZRANGE", b"key0", b"-1", b"-1"))
            if not reply.startswith(b"-LOADING"):
                return redis, time.monotonic() - started
        except OSError:
            pass
        time.sleep(0.005)


def send_request(request):
    with socket.create_connection(("127.0.0.1", PORT)) as redis:
        redis.sendall(request)
        return redis.makefile("rb").readline()


def stop(redis):
    redis.terminate()
    redis.wait()


def fill(records):
    """Sends one ZADD per record, up to 1,000 at a time."""
    keys = max(records // PER_KEY, 1)
    with socket.create_connection(("127.0.0.1", PORT)) as redis:
        replies, sent = redis.makefile("rb"), 0
        while sent < records:
            batch = range(sent, min(sent + 1000, records))
            redis.sendall(
                b"".join(
                    command(b"ZADD", b"key%d" % (n % keys), b"%d" % (n // keys), b"%0*d" % (VALUE, n)) for n in batch
                )
            )
            for _ in batch:
                replies.readline()
            sent += len(batch)


def main():
    records = int(sys.argv[1]) if len(sys.argv) > 1 else 10_000_000
    directory = tempfile.mkdtemp()
    try:
        redis, _ = start(directory, "yes")
        fill(records)
        stop(redis)
        redis, from_log = start(directory, "yes")
        send_request(command(b"SAVE"))
        stop(redis)
        shutil.rmtree(pathlib.Path(directory) / "appendonlydir", ignore_errors=True)
        for aof_file in pathlib.Path(directory).glob("*.aof"):
            aof_file.unlink()
        redis, from_rdb = start(directory, "no")
        stop(redis)
    finally:
        shutil.rmtree(directory, ignore_errors=True)
    print(f"Redis, {records} records: {from_log:.2f} s from the append-only file, {from_rdb:.2f} s from the RDB file")
    bench = subprocess.run(
        ["cargo", "bench", "-q", "-p", "stela-engine", "--bench", "engine", "--", str(records)],
        check=True,
        capture_output=True,
        text=True,
    ).stdout
    units = {"ms": 1e-3, "s": 1.0, "µs": 1e-6}

    def parse_seconds(label):
        number, unit = re.search(label + r" after ([0-9.]+)(ms|µs|s)", bench).groups()
        return float(number) * units[unit]

    snapshots, log = parse_seconds("ready from snapshots"), parse_seconds("ready from the log alone")
    print(f"Stela, {records} records: {log:.2f} s from the log alone, {snapshots:.2f} s from snapshots")
    print(f"the log {from_log / log:.1f} times as fast, snapshots {from_rdb / snapshots:.1f} times")


main()
