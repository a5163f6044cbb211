"""The events that install a release of their own. Each takes the directory for its credentials."""

import os
import secrets
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from anonymous import anonymous_requests
from load import TABLE, Load
from manifests import kubectl_apply, render, sync_in_waves
from release import CHART, NAME, Release
from shell import apply, expect_error, manifest, run, wait_until

SECURE = ["tls.secretName=stela-tls", "auth.adminSecretName=stela-admin", "dnsCacheSeconds=0"]
MINIMAL = ["nameserver.replicas=1", "tablet.replicas=1"]
REPOSITORY = CHART.parents[2]


@contextmanager
def temporary_release(namespace: str, directory: Path) -> Iterator[Release]:
    """Prepares a release. After the block, its pods must stop, although a tablet's grace period lasts for hours."""
    release = Release(namespace, directory)
    release.prepare()
    yield release
    run("kubectl", "delete", "namespace", namespace, "--wait=false")
    wait_until("all servers have stopped", lambda: not release.pods(), timeout_seconds=120)


def pending_tablet(directory: Path) -> None:
    """While a tablet cannot be scheduled, no server accepts an anonymous request at any time, even without hooks."""
    with temporary_release("pending", directory) as release:
        claim = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Pi"}}}
        apply(manifest("PersistentVolumeClaim", f"data-{NAME}-tablet-2", release.namespace, spec=claim))

        with anonymous_requests(release) as statuses:
            release.install(*SECURE, hooks=False)
            wait_until("the other servers are ready", lambda: len(release.ready_pods()) == 5)
            wait_until("all of them answer", lambda: sum(bool(s & {200, 401}) for s in list(statuses.values())) == 5)
        assert set().union(*statuses.values()) <= {401, 403, 503}, statuses

        assert release.pods()[f"{NAME}-tablet-2"]["status"]["phase"] == "Pending"
        assert release.query("access", "show")[0] == [{"login": "required", "tls": "required", "users": 1}]


def plain_manifests(directory: Path) -> None:
    """After a first sync in Argo CD's order, `kubectl apply` removes tablets only once they are drained."""
    with temporary_release("plain", directory) as release:

        def manifests(tablets: int) -> str:
            return render(release, *SECURE, f"tablet.replicas={tablets}")

        def has_drained() -> bool:
            tablets = release.show("showtablet")
            assert all(tablet["state"] == "kHealthy" for tablet in tablets if tablet["replicas"]), tablets
            return len(tablets) == 3

        sync_in_waves(release, manifests(5))
        release.wait_until_healthy(tablets=5)
        load = Load(release)
        # Without a drain, some partitions of this table would lose their only replica.
        release.stela("ns-client", "--strict_exit", "--cmd=create single 0 10 1")
        replicas = release.replicas_per_tablet()
        assert all(replicas.values()), replicas

        with load.running():
            for tablets in [5, 3, 3]:
                kubectl_apply(release, manifests(tablets))
            wait_until("two tablets are drained and forgotten", has_drained)
            release.wait_until_healthy()
        assert sum(release.replicas_per_tablet().values()) == sum(replicas.values())

        # The table's three replicas do not fit on one tablet, so the others serve until the change is reverted.
        with load.running():
            kubectl_apply(release, manifests(1))
            for ordinal in [1, 2]:
                release.wait_for_log(f"{NAME}-tablet-{ordinal}", "The drain cannot start", container="drain")
        with load.running():
            kubectl_apply(release, manifests(3))
            release.wait_until_healthy()

        resized = render(release, *SECURE, "nameserver.replicas=1")
        expect_error(f"{NAME}-nameserver-count", lambda: kubectl_apply(release, resized, "--dry-run=server"))


def released_chart(directory: Path) -> None:
    """The last release's chart is upgraded with its own values, even without its StatefulSet, and rolled back."""
    commit = (REPOSITORY / "tests/released/releases.txt").read_text().split()[-1]
    archive = directory / "released-chart.tgz"
    git = ["git", "-c", f"safe.directory={REPOSITORY}", "-C", REPOSITORY]
    run(*git, "archive", f"--output={archive}", "--prefix=stela/", f"{commit}:{CHART.relative_to(REPOSITORY)}")

    with temporary_release("released", directory) as release:

        def replace_pods(*helm_arguments: object) -> None:
            wait_until("both servers are ready", lambda: len(release.ready_pods()) == 2)
            old_pods = release.pod_ids()
            release.helm(*helm_arguments)
            wait_until("both pods are replaced", lambda: not old_pods & release.pod_ids())
            wait_until("the row is readable", lambda: "kept" in str(release.show(f"get {TABLE} key 1")))

        release.install(*SECURE, *MINIMAL, "image.tag=latest", chart=archive)
        for command in [f"create {TABLE} 0 1 1", f"put {TABLE} key 1 kept"]:
            release.stela("ns-client", "--strict_exit", f"--cmd={command}")

        release.kubectl("delete", "statefulset", f"{NAME}-tablet", "--cascade=orphan")
        # The empty tag selects this version's image. Otherwise, no pod would change unless its template had changed.
        replace_pods("upgrade", NAME, CHART, "--reuse-values", "--set=image.tag=")
        replace_pods("rollback", NAME, 1)


def standby(directory: Path) -> None:
    """A release replicates to another one. Both require a login, and have an extra volume."""
    settings = [
        *MINIMAL,
        "dnsCacheSeconds=0",
        "auth.adminSecretName=stela-admin",
        "auth.peerSecretName=stela-peer",
        "replication.secretName=replication",
        "tablet.extraVolumes[0].name=extra,tablet.extraVolumes[0].persistentVolumeClaim.claimName=backups",
        "tablet.extraVolumeMounts[0].name=extra,tablet.extraVolumeMounts[0].mountPath=/extra",
    ]
    login = "--peer_secrets=/etc/stela/peer/secrets"
    secret = {"secrets": secrets.token_hex()}

    with temporary_release("east", directory) as east, temporary_release("west", directory) as west:
        for release in [east, west]:
            apply(manifest("Secret", "replication", release.namespace, stringData=secret))
            release.install(*settings)
        east.kubectl("exec", f"{NAME}-tablet-0", "--", "touch", "/extra/file")

        def add_standby() -> None:
            address = west.endpoint("nameserver", 0)
            east.stela("replication", "add", "west", f"--standby={address}", "--primary-alias=east", login)

        output = expect_error("stela replication allow", add_standby)
        west.stela("replication", "allow", output.partition("stela replication allow")[2].split()[0], login)
        add_standby()

        for command in [f"create {TABLE} 0 1 1", f"put {TABLE} key 1 copied"]:
            east.stela("ns-client", "--strict_exit", f"--cmd={command}", login)
        get = ["ns-client", "--strict-exit=false", f"--cmd=get {TABLE} key 1", login]
        wait_until("the row is copied", lambda: "copied" in west.stela(*get))


def sql(directory: Path) -> None:
    """The SQL server answers through its Service with TLS and a login, and holds no credentials of the cluster."""
    run("ctr", "--namespace=k8s.io", "images", "import", os.environ["SQL_ARCHIVE"])

    with temporary_release("sql", directory) as release:
        host = f"{NAME}-sql.{release.domain}"
        run(os.environ["STELA"], "cert", "server", "sql", "--cluster=none", "--host", host, "--dir", release.directory)
        files = [f"--cert={release.directory}/sql.pem", f"--key={release.directory}/sql-key.pem"]
        release.kubectl("create", "secret", "tls", "sql-tls", *files)

        requests = "sql.resources.requests.cpu=10m,sql.resources.requests.memory=64Mi"
        release.install(*SECURE, *MINIMAL, "sql.enabled=true", "sql.tlsSecretName=sql-tls", requests)
        for command in [f"create {TABLE} 0 1 1", f"put {TABLE} key 1 value"]:
            release.stela("ns-client", "--strict_exit", f"--cmd={command}")

        # Only pods resolve the names of Services.
        service_ip = release.kubectl("get", "service", f"{NAME}-sql", "--output=jsonpath={.spec.clusterIP}")

        def count_rows(password: str, sslmode: str = "verify-full") -> int:
            address = f"host={host} hostaddr={service_ip} port=5432 dbname=stela connect_timeout=30"
            login = f"user=root password={password} sslmode={sslmode} sslrootcert={release.ca}"
            return int(run("psql", "-Xtw", f"{address} {login}", "-c", f'SELECT count(*) FROM "{TABLE}"'))

        wait_until("psql reads the row", lambda: count_rows(release.password.read_text()) == 1)
        expect_error("password", lambda: count_rows("not-the-password"))
        expect_error("TLS", lambda: count_rows(release.password.read_text(), "disable"))
        assert release.kubectl("exec", f"deployment/{NAME}-sql", "--", "ls", "/etc/stela-sql/cluster") == "ca.crt\n"


INSTALLATIONS = [pending_tablet, plain_manifests, released_chart, standby, sql]
