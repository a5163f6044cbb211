"""Tests of orchestrator events in a cluster while rows are being written."""

from pathlib import Path

from cluster import ALL, NAMESERVERS, TABLETS, Cluster
from engine import await_log, healthy, logs, podman, ready, run, wait_until
from rows import Ledger


def late_names() -> None:
    """Servers wait for names to resolve, even beyond the 30 s timeout for resolving a listen address."""
    cluster = Cluster()
    cluster.start(*TABLETS, *NAMESERVERS, bootstrap=True, publish=False)
    wait_until("ns3 repeats its reason, after 30 s", lambda: logs("ns3").count("to found the group it waits") > 1)
    assert not any(map(healthy, ALL))
    cluster.publish(*NAMESERVERS)
    ready(*NAMESERVERS)
    cluster.publish(*TABLETS)
    ready(*TABLETS)
    with Ledger(cluster.servers).writing():
        cluster.await_full_replication()


def other_addresses() -> None:
    """Servers return while their names still have the old addresses."""
    cluster = Cluster().bootstrap()
    ledger = Ledger(cluster.servers)
    with ledger.writing():
        cluster.stop("ns1", "tablet1")
        cluster.start("ns1", "tablet1", publish=False)
        ledger.await_progress()
        cluster.publish("ns1", "tablet1")
        cluster.await_full_replication()


def swap(one: str, other: str) -> None:
    """Two servers get each other's address, so that for a while each name leads to the wrong one."""
    cluster = Cluster().bootstrap()
    with Ledger(cluster.servers).writing():
        before = cluster.running.copy()
        cluster.stop(one, other)
        cluster.start(one, address=before[other], publish=False)
        cluster.start(other, address=before[one], publish=False)
        cluster.publish(one, other)
        cluster.await_full_replication()


def swapped_tablets() -> None:
    """See `swap`."""
    swap("tablet2", "tablet3")


def swapped_nameservers() -> None:
    """See `swap`."""
    swap("ns2", "ns3")


def ordered_restarts() -> None:
    """Each server is replaced as soon as the one before it is ready."""
    cluster = Cluster().bootstrap()
    with Ledger(cluster.servers).writing():
        for name in reversed(ALL):
            cluster.stop(name)
            cluster.start(name)
            ready(name)
        cluster.await_full_replication()


def evictions() -> None:
    """Each pair of a nameserver and a tablet vanishes, so every leader does; then all vanish together."""
    cluster = Cluster().bootstrap()
    ledger = Ledger(cluster.servers)
    with ledger.writing():
        for pair in zip(NAMESERVERS, TABLETS, strict=True):
            cluster.evict(*pair)
            ledger.await_progress()
            cluster.start(*pair)
            cluster.await_full_replication()
        cluster.evict(*ALL)
        cluster.start(*ALL)
        cluster.await_full_replication()


def lost_tablet_volume() -> None:
    """Every tablet loses its volume in turn, so that in the end every replica has been rebuilt."""
    cluster = Cluster().bootstrap()
    with Ledger(cluster.servers).writing():
        for name in TABLETS:
            cluster.evict(name)
            podman("volume", "rm", name)
            cluster.start(name)
            cluster.await_full_replication()


def lost_nameserver_volume() -> None:
    """Every nameserver loses its volume. The first still has --bootstrap, and starts while the others are down."""
    cluster = Cluster().bootstrap()
    with Ledger(cluster.servers).writing():
        cluster.evict(*NAMESERVERS)
        podman("volume", "rm", "ns1")
        cluster.start("ns1", bootstrap=True)
        await_log("ns1", "to found the group it waits")
        assert not healthy("ns1")
        cluster.start("ns2", "ns3", bootstrap=True)
        cluster.await_full_replication()
        for name in NAMESERVERS[1:]:
            cluster.evict(name)
            podman("volume", "rm", name)
            cluster.start(name)
            cluster.await_full_replication()


def all_nameserver_volumes_lost() -> None:
    """Empty nameservers wait, or form a new cluster that the tablets cannot join. The old volumes undo that."""
    cluster = Cluster().bootstrap()
    with Ledger(cluster.servers).writing():
        cluster.stop(*ALL)
        volumes = [Path(podman("volume", "inspect", "--format={{.Mountpoint}}", name)) for name in NAMESERVERS]
        for volume in volumes:
            (volume / "nameserver").rename(volume / "lost")
        cluster.start(*NAMESERVERS)
        for name in NAMESERVERS:
            await_log(name, "the directory is empty and no group takes it in")
            assert not healthy(name)
        cluster.stop(*NAMESERVERS)
        cluster.start(*NAMESERVERS, bootstrap=True)
        ready(*NAMESERVERS)
        cluster.start(*TABLETS)
        for name in TABLETS:
            cluster.await_failure(name, "this directory belongs to another cluster")
        cluster.stop(*NAMESERVERS)
        for volume in volumes:
            (volume / "nameserver").rename(volume / "founded")
            (volume / "lost").rename(volume / "nameserver")
        cluster.start(*ALL)
        cluster.await_full_replication()


def compose() -> None:
    """The compose file as the manual uses it, with podman's own resolver."""
    command = ["podman-compose", "-p", "stela", "-f", str(Path(__file__).parent.parent / "compose.yaml")]
    containers = [f"stela_{name}_1" for name in ALL]
    run("env", "STELA_BOOTSTRAP=true", *command, "up", "-d")
    ready(*containers)
    with Ledger(lambda: [f"127.0.0.1:{port}" for port in (6527, 6528, 6529)]).writing():
        run(*command, "down")
        assert not podman("ps", "--all", "--quiet")
        run(*command, "up", "-d")
        ready(*containers)
        assert podman("exec", containers[0], "printenv", "STELA_BOOTSTRAP") == "false"
