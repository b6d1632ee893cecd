"""Seeded clusters on a network that loses, repeats, delays and splits.

How many rounds agreement takes after the network has healed, with 30% of all datagrams still
lost: in a round a node starts 3 exchanges and takes part in 3 others. The second message of one
arrives with 0.7², the third with 0.7³: a node receives news from 3 * 0.49 + 3 * 0.34 = 2.5 others
per round. News thus reach 3.5 times as many nodes in each round, log2(n) / log2(3.5) = 0.55 *
log2(n) rounds. Before, nodes that take each other for dead must get in contact, which fails in a
round with 0.51: 10 rounds leave 10^-3. Afterwards three rising heartbeats make a node live: 3
more. So 16 + 2 * log2(n).
"""

from __future__ import annotations

from math import ceil, log2
from random import Random

import pytest

from proxy.gossip.messages import DELETED
from proxy.gossip.settings import GossipSettings
from proxy.gossip.view import MemberStatus
from tests.gossip.simulation import World
from tests.gossip.support import get

pytestmark = [pytest.mark.slow, pytest.mark.background]

# Short enough for members and tombstones to be forgotten while there is trouble.
SHORT = GossipSettings(member_grace=20.0, key_grace=6.0)


def max_rounds(size: int) -> int:
    """Return how many rounds agreement may take after the network has healed."""
    return 16 + 2 * ceil(log2(size))


def make_trouble(world: World, size: int, seconds: float) -> None:
    """Split the network, kill and start nodes, and write keys all the time."""
    rng, end = world.rng, world.now + seconds
    while world.now < end:
        match rng.randrange(8):
            case 0:
                world.split(rng.randrange(2, 4))
            case 1:
                world.split(1)
            case 2 if len(world.nodes) > 1:
                world.kill(rng.choice(sorted(world.nodes)))
            case 3:
                down = sorted(set(range(size)) - set(world.nodes))
                name = rng.choice(down or sorted(world.nodes))
                if not down:
                    world.kill(name)
                world.start(name)
            case _:
                for _ in range(rng.randrange(1, 10)):
                    world.write(rng.choice(sorted(world.nodes)))
        world.run(rng.uniform(0.5, 6.0))


def recover(world: World, size: int) -> None:
    """End all trouble except the loss of datagrams; the seeds return, some others stay away."""
    world.split(1)
    for name in range(min(3, size)):
        if name not in world.nodes:
            world.start(name)


@pytest.mark.parametrize("group", range(4))
def test_all_live_nodes_agree_after_trouble(group: int, monkeypatch: pytest.MonkeyPatch) -> None:
    if group == 0:
        # So small that a node's keys need several deltas.
        monkeypatch.setattr("proxy.gossip.protocol.MAX_DATAGRAM", 700)
    copies = 0
    for seed in range(group, 24, 4):
        size = 30 if seed == 23 else Random(seed).randrange(2, 9)
        world = World(seed, size, SHORT)
        try:
            make_trouble(world, size, 6.0 if size > 20 else 45.0)
            copies += world.check()
            recover(world, size)
            world.run_until_agreed(max_rounds(size))
            copies += world.check()
        except AssertionError as error:
            raise AssertionError(f"seed {seed}, {size} nodes, at {world.now}: {error}") from error
    assert copies > 50


@pytest.mark.parametrize(("seed", "size"), [(1, 4), (22, 6), (81, 5)])
def test_what_is_forgotten_stays_forgotten(seed: int, size: int) -> None:
    """Dead members, deleted keys and their tombstones vanish everywhere and do not come back.

    In the last two seeds a cluster that follows chitchat to the letter serves a deleted key for
    ever.
    """
    world = World(seed, size, SHORT)
    make_trouble(world, size, 60.0)
    recover(world, size)
    world.run_until_agreed(max_rounds(size))
    # A node may learn of a dead member just before others stop to spread it.
    world.run(1.5 * SHORT.member_grace + 40.0)
    assert world.agree()
    assert world.check() == len(world.nodes) ** 2
    running = {run.id for run in world.nodes.values()}
    for run in world.nodes.values():
        copies = run.gossip.snapshot()
        assert {copy.member_id for copy in copies} == running
        assert all(record.status != DELETED for copy in copies for record in copy.records)


@pytest.mark.parametrize(("size", "loss"), [(2, 0.3), (5, 0.3), (10, 0.0)])
def test_dead_members_are_found_in_time_and_live_ones_stay_alive(size: int, loss: float) -> None:
    """A node has recorded at least 40 intervals in 60 s: two of three heartbeats arrive.

    So a member may be silent for 8 * (60 + 25) / (40 + 5) = 15.1 s. Its last heartbeats take some
    log2(size) rounds to spread, and a tick passes before silence is noticed.
    """
    world = World(size, size, GossipSettings(), loss)
    world.run_until_agreed(max_rounds(size))
    for _ in range(30):
        world.run(2.0)
        assert world.agree(), "a live member was taken for dead"
    victim = world.kill(size - 1)
    world.run(15.1 + log2(size) + 1.5)
    for run in world.nodes.values():
        assert get(run.gossip.view(world.now), victim.id.node_id).status is MemberStatus.DEAD
