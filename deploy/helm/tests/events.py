"""The events that one release with TLS and authentication goes through, under load."""

import json
import os
import time
from contextlib import closing
from pathlib import Path

from load import PARTITIONS, TABLE, Connection, Load
from node import NODE_ADDRESS, NODE_NAME, NODE_ZONE, VOLUME_ROOT
from release import IMAGE_REPOSITORY, NAME, SERVER_PODS, Release, create_namespace
from shell import apply, expect_error, manifest, run, wait_until

MAX_UPGRADE_PAUSE_SECONDS = 1.0
# This outlasts the readiness probe, and the 10 s after which an isolated nameserver rejects users.
QUORUM_OUTAGE_SECONDS = 30
# The exit status of a server that a second SIGTERM has ended without a shutdown.
FORCED_EXIT_STATUS = 130
NAMESERVERS = [f"{NAME}-nameserver-{ordinal}" for ordinal in range(3)]
SETTINGS = [
    "tls.secretName=stela-tls",
    "auth.adminSecretName=stela-admin",
    "backup.location=/backups",
    "backup.claimName=backups",
    "service.type=NodePort",
]


class PauseError(Exception):
    """Writes paused for too long. The cluster is intact, so the remaining events can still run."""


def install(directory: Path) -> Load:
    """The release is healthy, requires a login, defaults to a majority in sync, and knows its node and zone."""
    release = Release("database", directory)
    release.prepare()
    release.install(*SETTINGS)
    release.wait_until_healthy()
    release.helm("test", NAME)
    assert release.query("access", "show")[0] == [{"login": "required", "tls": "required", "users": 1}]
    assert release.show("confget default_min_insync")[0]["value"] == "majority"
    nameservers, tablets = release.query("cluster", "placement")[:2]
    assert [(server["host"], server["zone"]) for server in nameservers + tablets] == [(NODE_NAME, NODE_ZONE)] * 6
    load = Load(release)
    with load.running():
        wait_until("the schedule has made a backup", lambda: release.query("backup", "list", "--from=/backups")[0])
    written = {row["pid"] for row in release.show(f"showtable {TABLE}") if row["record_cnt"]}
    assert len(written) == PARTITIONS, f"the load reaches only the partitions {written}"
    return load


def other_clients(load: Load) -> None:
    """A gRPC client works in another namespace, and an HTTP client outside Kubernetes."""
    release = load.release
    create_namespace("application")
    credentials = {"ca.pem": release.ca.read_text(), "password": release.password.read_text()}
    container = {
        "name": "client",
        "image": f"{IMAGE_REPOSITORY}:latest",
        "imagePullPolicy": "Never",
        "command": ["sleep", "infinity"],
        "securityContext": {"allowPrivilegeEscalation": False, "capabilities": {"drop": ["ALL"]}},
        "volumeMounts": [{"name": "login", "mountPath": "/login"}],
    }
    spec = {
        "containers": [container],
        "securityContext": {"runAsNonRoot": True, "seccompProfile": {"type": "RuntimeDefault"}},
        "volumes": [{"name": "login", "secret": {"secretName": "login"}}],
    }
    apply(
        manifest("Secret", "login", "application", stringData=credentials),
        manifest("Pod", "client", "application", spec=spec),
    )
    kubectl = ["kubectl", "--namespace=application"]
    run(*kubectl, "wait", "--for=condition=Ready", "pod/client", "--timeout=2m")
    client = [*kubectl, "exec", "client", "--", "stela", "ns-client", "--strict_exit", "--tls_ca=/login/ca.pem"]
    client += [f"--nameservers={release.service}:6527", "--user=root", "--password_file=/login/password"]
    run(*client, f"--cmd=put {TABLE} visitor 1 hello")
    assert "hello" in run(*client, f"--cmd=get {TABLE} visitor 1")

    port = int(release.kubectl("get", "service", NAME, "--output=jsonpath={.spec.ports[0].nodePort}"))
    with closing(Connection(release, NODE_ADDRESS, port)) as connection:
        assert connection.call(f"/tables/{TABLE}/rows?key=visitor")["rows"][0]["value"] == "hello"


def rolling_upgrade(load: Load) -> None:
    """A new image tag replaces every pod, and no partition pauses for more than a second."""
    release = load.release
    old_pods = release.pod_ids()
    with load.running():
        release.upgrade("image.tag=latest")
        wait_until("all pods are replaced", lambda: not old_pods & release.pod_ids(), timeout_seconds=600)
        release.wait_until_healthy()
    if load.longest_pause_seconds > MAX_UPGRADE_PAUSE_SECONDS:
        raise PauseError(f"writes paused for {load.longest_pause_seconds:.2f} s, above {MAX_UPGRADE_PAUSE_SECONDS} s")


def drills(load: Load) -> None:
    """The drills and a rolling restart pass in the chart's pod. A kill ends a container, and a restart a pod."""
    release = load.release
    release.upgrade("drills.enabled=true")
    release.kubectl("rollout", "status", f"deployment/{NAME}-drills", "--timeout=2m")

    def operate(*arguments: str) -> str:
        output = release.kubectl("exec", f"deployment/{NAME}-drills", "--", "/stela/operate.sh", *arguments, "--yes")
        print(f"    {output.splitlines()[-1]}")
        return output

    with load.running():
        old_pods = release.pod_ids()
        assert "PASS kill-tablet" in operate("drill", "kill-tablet")
        assert old_pods == release.pod_ids()
        for ordinal in range(3):
            statuses = release.pods()[f"{NAME}-tablet-{ordinal}"]["status"]["containerStatuses"]
            server = next(status for status in statuses if status["name"] == "stela")
            assert server["lastState"]["terminated"]["exitCode"] == FORCED_EXIT_STATUS, server

        assert "PASS rolling-restart" in operate("drill", "rolling-restart")
        assert not old_pods & release.pod_ids()

        old_pods = release.pod_ids()
        assert "6 servers restarted" in operate("cluster", "restart")
        assert not old_pods & release.pod_ids()
        release.wait_until_healthy()
    release.upgrade("drills.enabled=false")


def delete_one_pod(load: Load) -> None:
    """A tablet that leads partitions is deleted with the shortest grace period."""
    release = load.release
    with load.running():
        busiest = max(release.query("cluster", "placement")[1], key=lambda tablet: tablet["leaders"])
        release.delete_pods(busiest["endpoint"].partition(".")[0], "--now")
        release.wait_until_healthy()


def delete_all_pods(load: Load) -> None:
    """All servers return at new addresses, while DNS still has the old ones."""
    with load.running():
        load.release.delete_pods(SERVER_PODS, "--now")
        load.release.wait_until_healthy()


def lose_quorum(load: Load) -> None:
    """The last nameserver stays in the Service, and serves new connections, even for a table that it has not used."""
    release = load.release
    survivor = NAMESERVERS[0]
    release.stela("ns-client", "--strict_exit", "--cmd=create unused 0 3 3")
    with closing(Connection(release, release.pods()[survivor]["status"]["podIP"])) as connection, load.running():
        run("kubectl", "cordon", NODE_NAME)
        release.delete_pods(*NAMESERVERS[1:])
        wait_until("the quorum is lost", lambda: not connection.call("/health")["majority"])

    deadline = time.monotonic() + QUORUM_OUTAGE_SECONDS
    while time.monotonic() < deadline:
        assert survivor in release.ready_pods()
        with closing(Connection(release, load.address)) as connection:
            connection.call("/tables/unused/rows", {"key": "outage", "value": "written"})
            assert connection.call("/tables/unused/rows?key=outage")["rows"]
    load.verify()

    with load.running():
        run("kubectl", "uncordon", NODE_NAME)
        release.wait_until_healthy()


def enlarge_volumes(load: Load) -> None:
    """The manual's procedure enlarges the claims of both roles, and no pod restarts."""
    release = load.release
    pods = release.pod_ids()
    size = "200Gi"
    patch = json.dumps({"spec": {"resources": {"requests": {"storage": size}}}})
    statefulsets = [f"statefulset/{NAME}-nameserver", f"statefulset/{NAME}-tablet"]

    with load.running():
        claims = release.kubectl("get", "pvc", SERVER_PODS, "--output=name").split()
        release.kubectl("patch", *claims, f"--patch={patch}")
        release.kubectl("delete", *statefulsets, "--cascade=orphan")

        # The checks do not depend on the StatefulSets.
        expect_error("--set nameserver.replicas=3", lambda: release.upgrade("nameserver.replicas=1"))
        expect_error(f"{NAME}-drain", lambda: release.upgrade("tablet.replicas=2"))

        release.upgrade(f"nameserver.storage.size={size}", f"tablet.storage.size={size}")
        release.kubectl("rollout", "status", *statefulsets, "--timeout=2m")

    sizes = release.kubectl("get", *claims, *statefulsets, "--output=jsonpath={..requests.storage}").split()
    assert sizes == [size] * (len(claims) + len(statefulsets)), sizes
    assert release.pod_ids() == pods


def lose_volumes(load: Load) -> None:
    """A tablet and a nameserver return with empty volumes."""
    release = load.release
    pods = [f"{NAME}-tablet-1", NAMESERVERS[1]]

    def volumes() -> set[str]:
        claims = json.loads(release.kubectl("get", "pvc", *[f"data-{pod}" for pod in pods], "--output=json"))
        return {claim["spec"]["volumeName"] for claim in claims["items"]}

    old_volumes = volumes()
    with load.running():
        release.delete_volumes(*pods)
        release.wait_until_healthy()
    assert not old_volumes & volumes()


def unreadable_volume(load: Load) -> None:
    """A nameserver whose files belong to another user reports that, and does not call its volume empty."""
    release = load.release
    pod = NAMESERVERS[2]
    volume = release.kubectl("get", "pvc", f"data-{pod}", "--output=jsonpath={.spec.volumeName}")
    directory = VOLUME_ROOT / volume / "nameserver"
    before = directory.stat()

    with load.running():
        # The directory can still be listed, but its files cannot be opened.
        os.chown(directory, 0, 0)
        directory.chmod(0o744)
        release.delete_pods(pod)
        release.wait_for_log(pod, "chown")
        assert "This volume is empty" not in release.kubectl("logs", pod)

        os.chown(directory, before.st_uid, before.st_gid)
        directory.chmod(before.st_mode)
        release.delete_pods(pod)
        release.wait_until_healthy()


def scale(load: Load) -> None:
    """Two new tablets receive replicas, and are drained and forgotten when they are removed. No other pod restarts."""
    release = load.release
    pods, three_tablets = release.pod_ids(), release.replicas_per_tablet()
    with load.running():
        release.upgrade("tablet.replicas=5")
        wait_until("five tablets have replicas", lambda: sum(map(bool, release.replicas_per_tablet().values())) == 5)
        release.wait_until_healthy(tablets=5)
    with load.running():
        release.upgrade("tablet.replicas=3")
        assert release.replicas_per_tablet() == three_tablets
        release.wait_until_healthy()
    assert release.pod_ids() == pods


def reject_unsafe_changes(load: Load) -> None:
    """Too few tablets, another number of nameservers and a second eviction are rejected."""
    release = load.release
    pods = release.pod_ids()
    with load.running():
        expect_error("--set nameserver.replicas=3", lambda: release.upgrade("nameserver.replicas=1"))
        expect_error(f"{NAME}-drain", lambda: release.upgrade("tablet.replicas=2"))
        assert f"scalein --endpoints {release.endpoint('tablet', 2)}" in release.kubectl("logs", f"job/{NAME}-drain")
        assert not any(tablet["leaving"] for tablet in release.show("showtablet"))
        assert release.pod_ids() == pods

        def evict(pod: str) -> None:
            eviction = json.dumps(manifest("Eviction", pod, release.namespace) | {"apiVersion": "policy/v1"})
            path = f"/api/v1/namespaces/{release.namespace}/pods/{pod}/eviction"
            run("kubectl", "create", "--raw", path, "--filename=-", stdin=eviction)

        evict(f"{NAME}-tablet-0")
        expect_error("disruption budget", lambda: evict(f"{NAME}-tablet-1"))
        release.wait_until_healthy()


def roll_back_with_peer_secret(load: Load) -> None:
    """A second, minimal release requires a login without TLS. A rollback removes the tablet that an upgrade added."""
    release = Release("minimal", load.release.directory.parent)
    release.prepare()
    sizes = ["nameserver.replicas=1", "tablet.replicas=1", "placement.zoneLabel=", "dnsCacheSeconds=0"]
    release.install(*sizes, "auth.peerSecretName=stela-peer", "auth.adminSecretName=stela-admin")
    expect_error("log in", lambda: release.stela("user", "list"))
    release.upgrade("tablet.replicas=2")
    release.helm("rollback", NAME, 1)
    tablets = release.query("ns-client", "--cmd=showtablet", "--peer_secrets=/etc/stela/peer/secrets")[0]
    assert [tablet["endpoint"] for tablet in tablets] == [release.endpoint("tablet", 0)]
    release.helm("test", NAME)

    # An upgrade adds no administrator to a cluster that requires a login.
    release.upgrade("auth.adminUser=absent")
    users = ["user", "list", "--peer_secrets=/etc/stela/peer/secrets"]
    wait_until("root is the only user", lambda: {row["user"] for row in release.query(*users)[0]} == {"root"})
    release.helm("uninstall", NAME)


def lose_all_nameservers(load: Load) -> None:
    """Empty nameservers create no cluster, even in a new installation. The manual's procedure restores them."""
    release = load.release
    cluster_id = release.show("confget cluster_id")
    release.stela("cluster", "backup", "--to=/backups/metadata")

    def check_that_nameservers_wait() -> None:
        for pod in NAMESERVERS:
            release.wait_for_log(pod, "This volume is empty")
            release.wait_for_log(pod, "--bootstrap")
        assert not release.ready_pods() & set(NAMESERVERS)

    release.delete_volumes(*NAMESERVERS)
    check_that_nameservers_wait()
    release.helm("uninstall", NAME, "--cascade=foreground", "--wait")
    release.install(*SETTINGS, hooks=False)
    check_that_nameservers_wait()

    first = release.endpoint("nameserver", 0)
    release.stela("cluster", "restore", "/backups/metadata", "--to=/var/lib/stela/restored", f"--endpoint={first}")
    release.delete_pods(NAMESERVERS[0])
    wait_until("the tablets are back", lambda: {t["state"] for t in release.show("showtablet")} == {"kHealthy"})
    release.stela("cluster", "adopt", "--yes")
    for ordinal in [1, 2]:
        release.stela("cluster", "add", release.endpoint("nameserver", ordinal))
    release.wait_until_healthy()
    assert release.show("confget cluster_id") == cluster_id
    load.find_service()
    with load.running():
        release.helm("test", NAME)


EVENTS = [
    other_clients,
    rolling_upgrade,
    drills,
    delete_one_pod,
    delete_all_pods,
    lose_quorum,
    enlarge_volumes,
    lose_volumes,
    unreadable_volume,
    scale,
    reject_unsafe_changes,
    roll_back_with_peer_secret,
    lose_all_nameservers,
]
