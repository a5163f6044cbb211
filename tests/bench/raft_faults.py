"""The faults of tests/bench/nameservers.

A scenario is a generator. It prepares the group and yields. It then starts the fault, yields how many seconds the
fault lasts, and repairs it. The network is healed afterwards. Its sleeps are the durations of faults.
"""

import itertools
import signal
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass

from namespaces import host
from raft_groups import Group

Steps = Iterator[float]
Script = Callable[[Group, int, list[int]], Steps]


@dataclass
class Scenario:
    """A script, which gets the group, its leader and its followers, and the size of that group."""

    script: Script
    size: int


SCENARIOS: dict[str, Scenario] = {}


def scenario(size: int) -> Callable[[Script], Script]:
    """Registers a script under the name of its function."""

    def register(script: Script) -> Script:
        SCENARIOS[script.__name__.replace("_", "-")] = Scenario(script, size)
        return script

    return register


def pause_each(group: Group, members: list[int], seconds: float) -> None:
    """Pauses these members one after the other, and returns five seconds after the last pause."""
    for member in members:
        group.signal(member, signal.SIGSTOP)
        time.sleep(seconds)
        group.signal(member, signal.SIGCONT)
        time.sleep(1)
    time.sleep(4)


def kill_during_write(group: Group, leader: int, followers: list[int]) -> None:
    """Kills the leader once its last entry has reached only the first follower, and is not committed."""
    drop_entries = f"add rule inet t output ip daddr {host(followers[1])} drop"
    drop_replies = f"add rule inet t input ip saddr {host(followers[0])} drop"
    group.network.filter(leader, drop_entries, drop_replies)
    time.sleep(0.15)
    group.stop(leader)
    group.network.filter(leader, "flush chain inet t output")


def keep_only_links_to_first_follower(group: Group, leader: int, followers: list[int]) -> None:
    """Cuts all links among the other members."""
    group.network.cut(list(itertools.combinations([leader, *followers[1:]], 2)))


@scenario(3)
def control(group: Group, leader: int, followers: list[int]) -> Steps:
    """No fault occurs."""
    yield 0
    yield 10


@scenario(3)
def leader_killed(group: Group, leader: int, followers: list[int]) -> Steps:
    """The leader is killed, and restarted later."""
    yield 0
    group.stop(leader)
    yield 8
    group.start(leader)


@scenario(3)
def leader_frozen(group: Group, leader: int, followers: list[int]) -> Steps:
    """The leader is suspended."""
    yield 0
    group.signal(leader, signal.SIGSTOP)
    yield 10
    group.signal(leader, signal.SIGCONT)


@scenario(3)
def leader_isolated(group: Group, leader: int, followers: list[int]) -> Steps:
    """The leader is cut off from the other members, but not from the clients."""
    yield 0
    group.network.cut([(leader, follower) for follower in followers])
    yield 12


@scenario(3)
def follower_returns(group: Group, leader: int, followers: list[int]) -> Steps:
    """A follower is cut off from everything for 30 s."""
    yield 0
    group.network.isolate(followers[0])
    yield 30


@scenario(3)
def follower_restarts(group: Group, leader: int, followers: list[int]) -> Steps:
    """A follower is killed, and restarted later."""
    yield 0
    group.stop(followers[0])
    yield 7
    group.start(followers[0])


@scenario(3)
def follower_flaps(group: Group, leader: int, followers: list[int]) -> Steps:
    """A follower's network is down for 2 s in every 4 s."""
    yield 0
    for _ in range(6):
        group.network.isolate(followers[0])
        time.sleep(2)
        group.network.heal()
        time.sleep(2)
    yield 0


@scenario(3)
def chained(group: Group, leader: int, followers: list[int]) -> Steps:
    """Only the link between the leader and one follower is cut."""
    yield 0
    group.network.cut([(leader, followers[0])])
    yield 20


@scenario(3)
def leader_deaf(group: Group, leader: int, followers: list[int]) -> Steps:
    """The leader's packets arrive, but it receives none from the other members."""
    yield 0
    group.network.drop([(follower, leader) for follower in followers])
    yield 12


@scenario(3)
def leader_mute(group: Group, leader: int, followers: list[int]) -> Steps:
    """The leader receives packets, but none of its own reach the other members."""
    yield 0
    group.network.drop([(leader, follower) for follower in followers])
    yield 12


@scenario(3)
def follower_firewalled(group: Group, leader: int, followers: list[int]) -> Steps:
    """A firewall blocks the members' connections to a follower, whose own connections work."""
    yield 0
    group.network.drop([(leader, followers[0]), (followers[1], followers[0])], f"tcp dport {group.peer_port}")
    yield 15


@scenario(3)
def leader_disk_hangs(group: Group, leader: int, followers: list[int]) -> Steps:
    """The leader's syncs do not return."""
    yield 0
    tracer = group.hang_syncs(leader)
    yield 12
    assert tracer.poll() is None, "strace has failed"
    tracer.terminate()


@scenario(3)
def follower_slow(group: Group, leader: int, followers: list[int]) -> Steps:
    """A follower receives only 32 kbit/s."""
    group.unprobed.add(followers[0])
    yield 0
    group.network.throttle(followers[0], "32kbit")
    yield 25


@scenario(3)
def leader_congested(group: Group, leader: int, followers: list[int]) -> Steps:
    """Other traffic delays the leader's packets by 150 ms."""
    yield 0
    sender = group.network.congest(leader, 150)
    group.processes.callback(sender.kill)
    yield 25
    sender.kill()


@scenario(3)
def follower_congested(group: Group, leader: int, followers: list[int]) -> Steps:
    """Other traffic delays a follower's packets by 150 ms."""
    yield 0
    sender = group.network.congest(followers[0], 150)
    group.processes.callback(sender.kill)
    yield 15
    sender.kill()


@scenario(3)
def follower_lossy(group: Group, leader: int, followers: list[int]) -> Steps:
    """The links of a follower lose 20% of their packets."""
    yield 0
    group.network.cut([(followers[0], leader), (followers[0], followers[1])], "numgen random mod 100 < 20")
    yield 25


@scenario(3)
def killed_after_stalls(group: Group, leader: int, followers: list[int]) -> Steps:
    """Both followers pause twice for 0.7 s, and the leader is killed 5 s later."""
    pause_each(group, followers * 2, 0.7)
    leader = group.leader()
    yield 0
    group.stop(leader)
    yield 14
    group.start(leader)


@scenario(3)
def killed_mid_write(group: Group, leader: int, followers: list[int]) -> Steps:
    """The leader dies when its last entry has reached only one follower."""
    yield 0
    kill_during_write(group, leader, followers)
    yield 8
    group.start(leader)


@scenario(3)
def mid_write_after_stalls(group: Group, leader: int, followers: list[int]) -> Steps:
    """The same happens 5 s after that follower has paused twice for 0.3 s."""
    pause_each(group, [followers[0]] * 2, 0.3)
    yield 0
    kill_during_write(group, leader, followers)
    yield 14
    group.start(leader)


@scenario(3)
def rolling_restart(group: Group, leader: int, followers: list[int]) -> Steps:
    """Each member is stopped with SIGTERM and restarted, the leader last."""
    yield 0
    for member in [*followers, leader]:
        group.stop(member, signal.SIGTERM)
        group.start(member)
        group.wait_until_serving(member)
        time.sleep(2)
    yield 0


@scenario(5)
def quorum_loss(group: Group, leader: int, followers: list[int]) -> Steps:
    """Only the links to one follower work, as in the Omni-Paxos paper."""
    yield 0
    keep_only_links_to_first_follower(group, leader, followers)
    yield 20


@scenario(5)
def constrained_election(group: Group, leader: int, followers: list[int]) -> Steps:
    """The leader is isolated, and only the links to a follower with an old log work. This stops every Raft group."""
    yield 0
    group.network.cut([(leader, followers[0])])
    time.sleep(0.4)
    keep_only_links_to_first_follower(group, leader, followers)
    yield 20


@scenario(5)
def leader_keeps_one(group: Group, leader: int, followers: list[int]) -> Steps:
    """One member is down, and the leader reaches only one of the three others, which all reach each other."""
    group.stop(followers[3])
    time.sleep(1)
    yield 0
    group.network.cut([(leader, followers[1]), (leader, followers[2])])
    yield 20
    group.start(followers[3])


@scenario(5)
def minority_returns(group: Group, leader: int, followers: list[int]) -> Steps:
    """The leader and one follower are cut off from the other three."""
    yield 0
    group.network.cut(list(itertools.product([leader, followers[0]], followers[1:])))
    yield 12
