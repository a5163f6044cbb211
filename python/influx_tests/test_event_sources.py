"""Tools that send many equal events per millisecond lose none of them."""

import subprocess
from pathlib import Path

from conftest import Cluster

import stela

HERE = Path(__file__).parent


def test_k6(cluster: Cluster, client: stela.Client) -> None:
    url = f"http://{cluster.nameservers.split(',')[0]}"
    options = ["--quiet", "--no-usage-report", "--address=", "--vus=10", "--iterations=5000", f"--env=URL={url}/ping"]
    subprocess.run(["k6", "run", *options, f"--out=influxdb={url}/k6", HERE / "requests.js"], check=True)
    [found] = client.table("http_reqs", db="k6").aggregate(sum="value")
    assert found["sum_value"] == 5000


def test_javascript_client(cluster: Cluster, client: stela.Client) -> None:
    client.create_db("javascript")
    url = f"http://{cluster.nameservers.split(',')[0]}"
    subprocess.run(["node", HERE / "events.cjs", url, "javascript", "1000"], check=True)
    assert client.table("click", db="javascript").count("click,page=home") == 1000
