"""A private network in which each server has its own namespace, so that its packets can be dropped or delayed.

The calling process must already run in a private network namespace. It hosts the bridge, on which clients live.
"""

import subprocess
import sys
from collections.abc import Iterable, Sequence

BRIDGE_HOST = "10.61.0.1"
DATAGRAM_MILLISECONDS = 8
# Keeps a fixed number of datagrams in the queue of a link. A socket is writable once its datagram has left.
BULK_SENDER = """
import select, socket, sys
UDP_SEGMENT = 103
sockets = [socket.socket(type=socket.SOCK_DGRAM) for _ in range(int(sys.argv[2]))]
for sender in sockets:
    sender.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 1)
    sender.setsockopt(socket.IPPROTO_UDP, UDP_SEGMENT, 1400)
print(flush=True)
while True:
    for sender in select.select([], sockets, [])[1]:
        sender.sendto(bytes(15400), (sys.argv[1], 9))
"""

Link = tuple[int, int]


def run(command: Sequence[str], lines: Iterable[str] = ()) -> None:
    """Runs a command with these lines as its input."""
    subprocess.run(command, input="".join(f"{line}\n" for line in lines), check=True, text=True)


def host(member: int) -> str:
    """Returns the address of a member."""
    return f"10.61.0.{10 + member}"


class Network:
    """The namespaces of the members 0 to `size` - 1. They disappear when this process exits."""

    def __init__(self, size: int) -> None:
        """Creates the bridge and the namespaces."""
        bridge = ["link add name br0 address 02:00:00:00:00:01 up type bridge", f"addr add {BRIDGE_HOST}/24 dev br0"]
        run(["ip", "-batch", "-"], [*bridge, "link set lo up"])

        self._holders: list[subprocess.Popen[bytes]] = []
        self._throttled: list[int] = []
        for member in range(size):
            self._add_member(member)

    def _add_member(self, member: int) -> None:
        command = ["unshare", "--net", "sh", "-c", "echo; exec cat"]
        holder = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        assert holder.stdout is not None
        holder.stdout.readline()
        self._holders.append(holder)

        peer = f"peer name eth0 address 02:00:00:00:00:{10 + member} netns {holder.pid}"
        run(["ip", "-batch", "-"], [f"link add name v{member} master br0 up type veth {peer}"])
        addresses = [f"addr add {host(member)}/24 dev eth0", "link set eth0 up", "link set lo up"]
        run([*self.inside(member), "ip", "-batch", "-"], addresses)

        chains = [f"add chain inet t {hook} {{ type filter hook {hook} priority 0; }}" for hook in ("input", "output")]
        self.filter(member, "add table inet t", *chains)

    def inside(self, member: int) -> list[str]:
        """Returns the prefix that runs a command in a member's namespace."""
        return ["nsenter", "--net", "--target", str(self._holders[member].pid)]

    def filter(self, member: int, *commands: str) -> None:
        """Runs nftables commands in a member's namespace, as one transaction."""
        run([*self.inside(member), "nft", "-f", "-"], commands)

    def drop(self, links: Sequence[Link], match: str = "") -> None:
        """Silently drops the matching packets from the first member of each link to the second."""
        for receiver in {receiver for _, receiver in links}:
            senders = ", ".join(host(sender) for sender, target in links if target == receiver)
            self.filter(receiver, f"add rule inet t input ip saddr {{ {senders} }} {match} drop")

    def cut(self, links: Sequence[Link], match: str = "") -> None:
        """Drops the matching packets in both directions."""
        self.drop([*links, *((second, first) for first, second in links)], match)

    def isolate(self, member: int) -> None:
        """Cuts a member off from the other members and from the clients."""
        self.cut([(member, other) for other in range(len(self._holders)) if other != member])
        self.filter(member, f"add rule inet t input ip saddr {BRIDGE_HOST} drop")

    def throttle(self, member: int, rate: str) -> None:
        """Limits what a member receives, with a queue of 500 ms."""
        run(["tc", "-batch", "-"], [f"qdisc add dev v{member} root tbf rate {rate} burst 4k latency 500ms"])
        self._throttled.append(member)

    def congest(self, member: int, milliseconds: int) -> subprocess.Popen[bytes]:
        """Starts a process whose traffic delays a member's packets by this long. No packet is lost."""
        run([*self.inside(member), "tc", "-batch", "-"], ["qdisc add dev eth0 root tbf rate 16mbit burst 16k limit 8m"])

        datagrams = round(milliseconds / DATAGRAM_MILLISECONDS)
        command = [*self.inside(member), sys.executable, "-IS", "-c", BULK_SENDER, BRIDGE_HOST, str(datagrams)]
        sender = subprocess.Popen(command, stdout=subprocess.PIPE)
        assert sender.stdout is not None
        sender.stdout.readline()
        return sender

    def heal(self) -> None:
        """Ends all drops and throttles."""
        for member in range(len(self._holders)):
            self.filter(member, "flush chain inet t input", "flush chain inet t output")
        while self._throttled:
            run(["tc", "qdisc", "del", "dev", f"v{self._throttled.pop()}", "root"])
