"""Reads the files of ``stela export`` with PyArrow."""

import subprocess
from pathlib import Path

import pyarrow.csv
import pyarrow.parquet
from conftest import STELA, Cluster

import stela

NOW = 1_796_000_000_000


def test_equal_times_keep_their_write_order(cluster: Cluster, client: stela.Client, tmp_path: Path) -> None:
    # The rows of each time span several batches, and the columns are named like the fields that the export adds.
    columns = {"key": "string", "time": "bigint", "id": "int", "value": "string"}
    table = client.create_table("exported", columns, stela.Index("key", "time"), partitions=2)
    rows = [{"key": "a", "time": NOW - n // 30, "id": n, "value": "xy"[n // 2 % 2] * 50_000} for n in range(60)]
    for row in rows:
        table.put(row)

    for name, read in [("rows.csv", pyarrow.csv.read_csv), ("rows.parquet", pyarrow.parquet.read_table)]:
        flags = [f"--nameservers={cluster.nameservers}", "--table=exported", f"--to={tmp_path / name}"]
        subprocess.run([STELA, "export", *flags], check=True)
        assert read(tmp_path / name).to_pylist() == rows
    client.drop_table("exported")
