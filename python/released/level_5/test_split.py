"""An open table, a running scan and a watch continue while their table splits."""

import subprocess
from itertools import islice

from conftest import STELA, Cluster, wait_until

import stela

NOW = 1_796_000_000_000
KEYS = 40
#: The rows before the split. They fill more batches than a scan reads ahead.
OLD_ROWS = 4 * KEYS
NOTE = "x" * 50_000


def split(cluster: Cluster, name: str) -> None:
    command = [STELA, "table", "split", name, "--partitions=4", f"--nameservers={cluster.nameservers}"]
    wait_until(lambda: subprocess.run([*command, "--dry-run"], check=False).returncode == 0)
    subprocess.run([*command, "--wait"], check=True, timeout=60)


def test_each_row_is_returned_once_across_a_split(cluster: Cluster, client: stela.Client) -> None:
    columns = {"sensor": "string", "at": "timestamp", "id": "int", "note": "string"}
    table = client.create_table("splitting", columns, stela.Index("sensor", "at"), partitions=1, replicas=1)
    rows = [(f"s{n % KEYS}", NOW + n, n, NOTE) for n in range(OLD_ROWS + KEYS)]
    watch = table.watch()
    table.put_all(rows[:OLD_ROWS])
    batches = iter(table.batches())
    scanned = next(batches)["id"].to_pylist()

    split(cluster, "splitting")

    for batch in batches:
        scanned += batch["id"].to_pylist()
    assert sorted(scanned) == list(range(OLD_ROWS))

    table.put_all(rows[OLD_ROWS:])
    assert {table.count(f"s{key}") for key in range(KEYS)} == {len(rows) // KEYS}
    watched = [new.row["id"] for new in islice(watch, len(rows))]
    for key in range(KEYS):
        assert [n for n in watched if n % KEYS == key] == list(range(key, len(rows), KEYS))
    client.drop_table("splitting")
