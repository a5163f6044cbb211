"""Six containers that know each other by a hosts file. Each start gives a container another address."""

import json

import engine
from engine import IMAGE, SUBNET, attempt, logs, podman, ready, wait_until, work
from rows import PARTITIONS

NAMESERVERS = ["ns1", "ns2", "ns3"]
TABLETS = ["tablet1", "tablet2", "tablet3"]
ALL = NAMESERVERS + TABLETS
LIST = "ns1:6527,ns2:6527,ns3:6527"


def port(name: str) -> int:
    """The port of a server."""
    return 6527 if name in NAMESERVERS else 9527


class Cluster:
    """Manages the containers as an orchestrator would."""

    def __init__(self) -> None:
        """Begins without containers and names."""
        self.free = iter(range(2, 255))
        self.running: dict[str, str] = {}
        self.published = {"localhost": "127.0.0.1"}
        self.publish()

    def bootstrap(self) -> "Cluster":
        """Starts everything for the first time."""
        self.start(*ALL, bootstrap=True)
        ready(*ALL)
        return self

    def start(self, *names: str, bootstrap: bool = False, publish: bool = True, address: str = "") -> None:
        """Starts new containers on the volumes of these servers."""
        for name in names:
            at = address or f"{SUBNET}.{next(self.free)}"
            options = [f"--name={name}", "--network=cluster", f"--ip={at}", "--read-only", "--cap-drop=all"]
            options += ["--no-hosts", f"--volume={work()}/hosts:/etc/hosts:ro", f"--volume={name}:/var/lib/stela"]
            options += [f"--env=STELA_ENDPOINT={name}:{port(name)}", f"--env=STELA_NAMESERVERS={LIST}"]
            if bootstrap and name in NAMESERVERS:
                options += ["--env=STELA_BOOTSTRAP=true"]
            podman("run", "--detach", *options, IMAGE, "nameserver" if name in NAMESERVERS else "tablet")
            self.running[name] = at
            if publish:
                self.publish(name)

    def publish(self, *names: str) -> None:
        """Lets these names resolve to their present addresses."""
        self.published |= {name: self.running[name] for name in names}
        hosts = work() / "hosts"
        hosts.write_text("".join(f"{at} {name}\n" for name, at in self.published.items()))
        hosts.chmod(0o644)

    def stop(self, *names: str) -> None:
        """Stops servers with SIGTERM."""
        for name in names:
            del self.running[name]
            engine.stop(name)

    def await_failure(self, name: str, text: str) -> None:
        """Waits until a server exits with an error that contains `text`, and removes its container."""
        del self.running[name]
        wait_until(f"{name} exits", lambda: podman("inspect", "--format={{.State.Status}}", name) == "exited")
        assert podman("inspect", "--format={{.State.ExitCode}}", name) != "0"
        assert text in logs(name)
        podman("rm", name)

    def evict(self, *names: str) -> None:
        """Disconnects and then kills the servers, so that their peers do not see the connections close."""
        for name in names:
            del self.running[name]
            pid = podman("inspect", "--format={{.State.Pid}}", name)
            engine.run("nsenter", "--net", f"--target={pid}", "ip", "link", "set", "eth0", "down")
        engine.kill(*names)

    def servers(self) -> list[str]:
        """The addresses of the servers that run."""
        return [f"{at}:{port(name)}" for name, at in self.running.copy().items()]

    def command(self, *arguments: str) -> list[str]:
        """A command line that runs `stela` in one of the containers."""
        return ["podman", "exec", next(iter(self.running)), "stela", *arguments, f"--nameservers={LIST}"]

    def await_full_replication(self) -> None:
        """Waits until three nameservers vote and all replicas are in sync, without helping."""

        def table(*arguments: str) -> list[dict[str, object]]:
            status, output = attempt(*self.command(*arguments, "--output=json"))
            return json.loads(output.splitlines()[0]) if status == 0 and output.startswith("[") else []

        def all_vote() -> bool:
            members = table("cluster", "members")
            return [row["role"] != "learner" and row["answers"] and row["behind"] == 0 for row in members] == [True] * 3

        def all_in_sync() -> bool:
            return [row["is_alive"] for row in table("ns-client", "--cmd=showtable")] == [True] * 3 * PARTITIONS

        ready(*ALL)
        wait_until("three nameservers vote", all_vote)
        wait_until("all replicas are in sync", all_in_sync)
