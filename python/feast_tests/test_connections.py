"""Settings, authentication, and the processes of the feature server."""

import contextlib
import os
import pickle
import re
import signal
import socket
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
import requests
from feast import FeatureStore
from feast.repo_config import FeastConfigError

import stela
from feast_tests.repository import DRIVER, HOUR, NOW, Repository, event, served, trips, until, write

# The server reads before it forks, so the workers inherit a connection that they cannot use.
SERVER = """
import sys, feast
store = feast.FeatureStore(sys.argv[1])
store.get_online_features(["stats:trips"], [{"driver_id": 1}])
store.serve(sys.argv[2], 6566, workers=2)
"""


def test_forked_workers_of_the_feature_server(repository: Repository) -> None:
    store, host = repository.applied(), repository.nameservers.split(":")[0]
    session = requests.Session()
    session.trust_env = False  # no proxy

    def post(path: str, **body: Any) -> Any:
        response = session.post(f"http://{host}:6566/{path}", json=body, headers={"Connection": "close"}, timeout=180)
        assert response.ok, response.text
        return response

    def listens() -> bool:
        assert server.poll() is None
        with socket.socket() as probe:
            return probe.connect_ex((host, 6566)) == 0

    # Gunicorn has its control socket in one of these directories.
    environment = os.environ | dict.fromkeys(["HOME", "XDG_RUNTIME_DIR"], str(repository.path))
    command = [sys.executable, "-c", SERVER, repository.path, host]
    server = subprocess.Popen(command, cwd=Path(__file__).parents[1], env=environment, start_new_session=True)
    try:
        until(listens)
        for number in range(4):
            at = [(NOW + number * HOUR).isoformat()]
            post("push", push_source_name="pushed", df={"driver_id": [1], "trips": [number], "at": at, "created": at})
            response = post("get-online-features", features=["stats:trips"], entities={"driver_id": [1, 2]})
            found = response.json()["results"][1]
            assert (found["values"], found["statuses"]) == ([number, None], ["PRESENT", "NOT_FOUND"])
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(server.pid, signal.SIGKILL)
        server.wait()
    assert trips(store) == [3, 2, 1, 0]


def test_a_connected_store_can_be_pickled(repository: Repository) -> None:
    store = repository.applied()
    write(store, event(1))
    config, online = pickle.loads(pickle.dumps((store.config, store.provider.online_store)))
    online.update(config, [repository.view()], [], [], [], partial=False)
    assert repository.tables() == []


def test_authentication_and_tls(secure_repository: tuple[Repository, str], monkeypatch: pytest.MonkeyPatch) -> None:
    repository, token = secure_repository
    monkeypatch.setenv("OWNER", "owner's password")
    owner = repository.applied(tls_ca="ca.pem", user="owner", password="${OWNER}")
    write(owner, event(1))
    assert "owner's password" not in repr(owner.config.online_store) + repr(owner) + str(owner.config)
    assert served(repository.store(tls_ca="ca.pem", tls_cert="serving.pem", tls_key="serving-key.pem")) == 1
    reader = repository.store(tls_ca="ca.pem", token=token)
    assert token not in repr(reader)
    assert (served(reader), trips(reader)) == (1, [1])
    with pytest.raises(stela.Error, match="writer"):
        until(lambda: write(reader, event(2)))  # the tablet may not know yet that authentication is on
    with pytest.raises(stela.Error, match="password"):
        served(repository.store(tls_ca="ca.pem", user="owner", password="wrong"))
    owner.teardown()
    owner.apply([DRIVER, repository.view()])
    write(owner, event(3, NOW - HOUR))
    until(lambda: served(reader) == 3)


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"password": "secret"}, "set both user and password"),
        ({"tls_cert": "me.pem"}, "set both tls_cert and tls_key"),
        ({"keep_event": 3}, "keep_event"),
        ({"keep_minutes": -1}, "keep_minutes"),
    ],
)
def test_invalid_settings(repository: Repository, settings: dict[str, Any], message: str) -> None:
    with pytest.raises((FeastConfigError, ValueError), match=message) as raised:
        repository.applied(**settings)
    assert "secret" not in str(raised.value)


def test_the_example_in_the_manual(
    repository: Repository, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    page = (Path(__file__).parents[2] / "docs/develop/feast.md").read_text()
    blocks = dict(re.findall(r"```(\w+)\n(.*?)```", page, re.S))
    monkeypatch.chdir(repository.path)
    settings = re.sub("nameservers: .*", f"nameservers: {repository.nameservers}", blocks["yaml"])
    Path("feature_store.yaml").write_text(settings)
    store = FeatureStore(".")
    store.apply([DRIVER, repository.view()])
    write(store, event(7, driver_id=1001), event(6, NOW - HOUR, driver_id=1001))
    exec(blocks["python"], {})
    assert capsys.readouterr().out.endswith(f"{NOW} 7\n{NOW - HOUR} 6\n")
