"""Runs the quick-start examples of the README verbatim."""

import re
import subprocess
from pathlib import Path

import pytest
from conftest import Cluster

README = (Path(__file__).parents[2] / "README.md").read_text()


def blocks(language: str, cluster: Cluster) -> list[str]:
    """Return the code blocks of a language, with the address of the test cluster substituted."""
    found = re.findall(rf"```{language}\n(.*?)```", README, re.DOTALL)
    return [block.replace("127.0.0.1:6527", cluster.nameservers.split(",")[0]) for block in found]


def test_the_python_example_can_run_twice(cluster: Cluster, capsys: pytest.CaptureFixture[str]) -> None:
    (example,) = blocks("python", cluster)
    for _ in range(2):
        exec(example, {})
        assert capsys.readouterr().out.startswith("{'sensor': 'roof', 'at': datetime.datetime(")


def test_the_curl_example(cluster: Cluster) -> None:
    (commands,) = [block for block in blocks("sh", cluster) if "curl" in block]
    output = subprocess.run(["bash", "-ec", commands], capture_output=True, text=True, check=True).stdout.splitlines()
    stored = '{"code":0,"msg":"ok","stored":1,"added":1,"replaced":0,"skipped":0,"expired":0}'
    assert output[:2] == ['{"code":0,"msg":"ok"}', stored]
    assert output[2].startswith('{"code":0,"msg":"ok","rows":[{"key":"roof","value":"21.5","time":')
