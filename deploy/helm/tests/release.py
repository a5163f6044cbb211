"""Installs and inspects a release of the chart."""

import json
import os
import secrets
from pathlib import Path
from typing import Any

from shell import apply, manifest, run, wait_until

CHART = Path(__file__).parents[1] / "stela"
NAME = "stela"
IMAGE_REPOSITORY = "localhost/stela"
SERVER_PODS = "--selector=app.kubernetes.io/component in (nameserver, tablet)"
# One small node runs all servers.
SMALL = {"resources": {"requests": {"cpu": "10m", "memory": "64Mi"}}}
BASE_VALUES = {
    "image": {"repository": IMAGE_REPOSITORY, "pullPolicy": "Never"},
    "placement": {"antiAffinity": "preferred"},
    "nameserver": SMALL,
    "tablet": {**SMALL, "flags": {"threads": 1}},
    "jobs": SMALL,
}


def create_namespace(name: str) -> None:
    """Creates a namespace that admits only pods of the restricted Pod Security Standard."""
    run("kubectl", "create", "namespace", name)
    run("kubectl", "label", "namespace", name, "pod-security.kubernetes.io/enforce=restricted")
    wait_until("the namespace accepts pods", lambda: run("kubectl", "-n", name, "get", "serviceaccount", "default"))


class Release:
    """A release in its own namespace. The directory keeps its credentials."""

    def __init__(self, namespace: str, directory: Path) -> None:
        """Changes nothing in Kubernetes."""
        self.namespace = namespace
        self.directory = directory / namespace
        self.domain = f"{namespace}.svc.cluster.local"
        self.service = f"{NAME}.{self.domain}"
        self.ca = self.directory / "ca.pem"
        self.password = self.directory / "password"

    def prepare(self) -> None:
        """Creates the namespace, the Secrets and the claim that values may refer to."""
        self.directory.mkdir()
        create_namespace(self.namespace)
        hosts = f"{self.service},*.{NAME}-nameserver.{self.domain},*.{NAME}-tablet.{self.domain},localhost"
        run(os.environ["STELA"], "cert", "ca", "--dir", self.directory)
        run(os.environ["STELA"], "cert", "server", "server", "--host", hosts, "--dir", self.directory)
        self.password.write_text(secrets.token_hex())
        files = {"ca.crt": "ca.pem", "tls.crt": "server.pem", "tls.key": "server-key.pem"}
        tls = {key: (self.directory / name).read_text() for key, name in files.items()}
        claim = {"accessModes": ["ReadWriteMany"], "resources": {"requests": {"storage": "1Gi"}}}
        apply(
            manifest("Secret", "stela-tls", self.namespace, stringData=tls),
            manifest("Secret", "stela-admin", self.namespace, stringData={"password": self.password.read_text()}),
            manifest("Secret", "stela-peer", self.namespace, stringData={"secrets": secrets.token_hex()}),
            manifest("PersistentVolumeClaim", "backups", self.namespace, spec=claim),
        )

    def helm(self, *arguments: object, stdin: str = "") -> str:
        """Runs Helm in the release's namespace."""
        return run("helm", "--namespace", self.namespace, *arguments, stdin=stdin)

    def kubectl(self, *arguments: object) -> str:
        """Runs kubectl in the release's namespace."""
        return run("kubectl", "--namespace", self.namespace, *arguments)

    def stela(self, *arguments: object) -> str:
        """Runs a `stela` command in the first nameserver's pod."""
        return self.kubectl("exec", f"{NAME}-nameserver-0", "--", "stela", *arguments)

    def query(self, *arguments: object) -> list[Any]:
        """Returns the tables that a `stela` command prints."""
        return [json.loads(line) for line in self.stela(*arguments, "--output=json").splitlines()]

    def show(self, command: str) -> Any:
        """Returns the table that an ns_client command prints."""
        return self.query("ns-client", "--strict_exit", f"--cmd={command}")[0]

    def install(self, *settings: str, hooks: bool = True, chart: Path = CHART) -> None:
        """Installs the chart with the given `--set` values. With hooks, this waits for the cluster."""
        flags = [f"--set={setting}" for setting in settings] + ([] if hooks else ["--no-hooks"])
        self.helm("install", NAME, chart, "--values=-", *flags, stdin=json.dumps(BASE_VALUES))

    def upgrade(self, *settings: str) -> None:
        """Changes the given `--set` values, and keeps the others."""
        self.helm("upgrade", NAME, CHART, "--reset-then-reuse-values", *[f"--set={setting}" for setting in settings])

    def endpoint(self, role: str, ordinal: int) -> str:
        """Returns the --endpoint of a server."""
        return f"{NAME}-{role}-{ordinal}.{NAME}-{role}.{self.domain}:{6527 if role == 'nameserver' else 9527}"

    def pods(self) -> dict[str, Any]:
        """Returns the servers' pods by name."""
        items = json.loads(self.kubectl("get", "pods", SERVER_PODS, "--output=json"))["items"]
        return {pod["metadata"]["name"]: pod for pod in items}

    def pod_ids(self) -> set[str]:
        """Returns IDs that change when a server's pod is replaced."""
        return {pod["metadata"]["uid"] for pod in self.pods().values()}

    def delete_pods(self, *arguments: str) -> None:
        """Deletes pods and waits until they are gone. kubectl itself can mistake a replacement for them."""
        pods = self.pods()
        names = self.kubectl("delete", "pods", *arguments, "--wait=false", "--output=name").split()
        deleted = {pods[name.removeprefix("pod/")]["metadata"]["uid"] for name in names}
        wait_until("the deleted pods are gone", lambda: deleted.isdisjoint(self.pod_ids()))

    def ready_pods(self) -> set[str]:
        """Returns the names of the servers that are ready and not terminating."""
        return {
            name
            for name, pod in self.pods().items()
            if "deletionTimestamp" not in pod["metadata"]
            and any(c["type"] == "Ready" and c["status"] == "True" for c in pod["status"].get("conditions", []))
        }

    def replicas_per_tablet(self) -> dict[str, int]:
        """Returns the number of replicas of every tablet that the nameservers know."""
        return {tablet["endpoint"]: tablet["replicas"] for tablet in self.show("showtablet")}

    def wait_until_healthy(self, tablets: int = 3) -> None:
        """Waits until all servers are ready, three nameservers vote, and all replicas are in sync."""
        wait_until("all servers are ready", lambda: len(self.ready_pods()) == len(self.pods()) == 3 + tablets)

        def roles() -> list[str]:
            return sorted(member["role"] for member in self.query("cluster", "members")[0] if member["answers"])

        wait_until("three nameservers vote", lambda: roles() == ["leader", "voter", "voter"])
        wait_until("all replicas are in sync", lambda: all(row["is_alive"] is True for row in self.show("showtable")))

    def wait_for_log(self, pod: str, text: str, container: str = "stela") -> None:
        """Waits until a container has logged the text."""
        wait_until(f"{pod} logs {text!r}", lambda: text in self.kubectl("logs", pod, f"--container={container}"))

    def delete_volumes(self, *pods: str) -> None:
        """Deletes pods together with their claims, so that they return with empty volumes."""
        self.kubectl("delete", "pvc", "--wait=false", *[f"data-{pod}" for pod in pods])
        self.delete_pods(*pods)
