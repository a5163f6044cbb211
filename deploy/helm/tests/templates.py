"""Checks the chart's values and scheduling rules, for which no server has to run."""

import re
from collections import Counter
from functools import partial
from pathlib import Path

from release import CHART, IMAGE_REPOSITORY, NAME, Release, create_namespace
from shell import apply, expect_error, manifest, run, wait_until

IMAGE = f"--set=image.repository={IMAGE_REPOSITORY}"
# Each setting, and a part of the error that it must cause.
INVALID_SETTINGS = {
    "image.repository=": "image.repository must name",
    "nameserver.replicas=2": "replicas",
    "tablet.replicas=0": "replicas",
    "tablet.replica=5": "replica",
    "nameserver.flags.bootstrap=true": "bootstrap",
    "nameserver.extraEnv[0].name=STELA_BOOTSTRAP": "extraEnv",
    "auth.adminSecretName=admin": "set tls.secretName or auth.peerSecretName",
    "backup.location=/backups": "set backup.claimName",
    "tablet.extraVolumes[0].name=data": "extraVolumes",
    "tablet.extraVolumeMounts[0].name=extra": "mountPath",
    "backup.every=hourly": "every",
    "sql.enabled=true": "sql.allowAnonymous",
    "sql.enabled=true,sql.allowAnonymous=true,tls.secretName=tls,auth.adminSecretName=admin": "set sql.tlsSecretName",
    "sql.enabled=true,sql.tlsSecretName=tls,tls.secretName=tls": "must differ",
}


def render(*settings: str) -> str:
    """Returns the manifests for the given `--set` values."""
    return run("helm", "template", NAME, CHART, IMAGE, *[f"--set={setting}" for setting in settings])


def check_rendering() -> None:
    """Invalid values are rejected, and the SQL server and the ServiceMonitors are optional."""
    run("helm", "lint", "--strict", CHART, IMAGE)
    for setting, error in INVALID_SETTINGS.items():
        expect_error(error, partial(render, setting))
    assert "stela-sql" not in render()
    assert "--allow-anonymous" in render("sql.enabled=true", "sql.allowAnonymous=true")
    assert "ServiceMonitor" not in render()
    monitored = render("serviceMonitor.enabled=true", "serviceMonitor.tokenSecretName=token", "tls.secretName=tls")
    for text in ["replacement: stela-nameserver", "replacement: stela-tablet", "scheme: https", "key: token"]:
        assert text in monitored, text
    assert re.search(r'targetLabel: cluster, replacement: "[^"/]+/[^"/]+"', monitored)
    assert 'replacement: "own"' in render("serviceMonitor.enabled=true", "serviceMonitor.clusterLabel=own")


def check_scheduling(directory: Path) -> None:
    """With the default placement, the scheduler gives each server of a role its own node, and each role all zones.

    The nodes exist only as API objects, so the pods are scheduled but never run.
    """
    zones = {"a1": "a", "a2": "a", "a3": "a", "b1": "b", "c1": "c"}
    capacity = {"cpu": "64", "memory": "256Gi", "pods": "100"}
    for name, zone in zones.items():
        node = manifest("Node", name, status={"capacity": capacity, "allocatable": capacity})
        node["metadata"]["labels"] = {"kubernetes.io/hostname": name, "topology.kubernetes.io/zone": zone, "mock": "x"}
        apply(node)
    volume = {"accessModes": ["ReadWriteOnce"], "capacity": {"storage": "1Ti"}, "storageClassName": "mock"}
    apply(
        *[manifest("PersistentVolume", f"mock-{n}", spec=volume | {"hostPath": {"path": "/unused"}}) for n in range(9)]
    )

    release = Release("scheduling", directory)
    create_namespace(release.namespace)
    settings = ["nodeSelector.mock=x", "tolerations[0].operator=Exists", "storage.className=mock"]
    flags = [f"--set={role}.{setting}" for role in ["nameserver", "tablet"] for setting in settings]
    release.helm("install", NAME, CHART, IMAGE, "--no-hooks", "--set=tablet.replicas=6", *flags)

    def nodes(role: str) -> list[str]:
        return sorted(pod["spec"].get("nodeName", "") for name, pod in release.pods().items() if role in name)

    def has_anti_affinity_conflict() -> bool:
        # A pod's condition has the scheduler's latest reason, whereas its events may be merged or dropped.
        conditions = [condition for pod in release.pods().values() for condition in pod["status"].get("conditions", [])]
        return any("anti-affinity" in condition.get("message", "") for condition in conditions)

    wait_until("five of six tablets have a node each", lambda: nodes("tablet") == ["", *zones], timeout_seconds=60)
    wait_until("the nameservers have nodes", lambda: sum(map(bool, nodes("nameserver"))) == 3, timeout_seconds=60)
    assert Counter(zones[node] for node in nodes("nameserver")) == Counter("abc"), nodes("nameserver")
    wait_until("the sixth is rejected", has_anti_affinity_conflict, timeout_seconds=60)
