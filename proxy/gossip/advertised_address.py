"""The addresses of a node: where it listens, what it advertises, and those of its seeds.

Members of a cluster publish IP addresses, never names. Like Quickwit, a node that listens on every
interface and has no `advertise_address` advertises a private address of its host.
"""

from __future__ import annotations

import asyncio
import logging
import socket
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from ipaddress import ip_address, ip_network
from typing import Final, TypeAlias

from proxy import errors
from proxy.addresses import Target, look_up, parse_seed
from proxy.gossip.wire import IpAddress

log = logging.getLogger(__name__)

RESOLVE_TIMEOUT: Final = 10.0
# Seeds are resolved again so often, in seconds, as in Quickwit; sooner after a failure.
REFRESH_INTERVAL: Final = 60.0
RETRY_INTERVAL: Final = 5.0

_PRIVATE_NETWORKS: Final = tuple(
    map(ip_network, ("10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16", "fc00::/7"))
)
# Unassigned addresses that usually lie behind the default route.
_DISTANT_HOSTS: Final = ("10.254.254.254", "fdff::1")


async def resolve(host: str) -> tuple[IpAddress, ...]:
    """Return the addresses of a host name or a literal address. `OSError` when there is none."""
    with suppress(ValueError):
        return (ip_address(host),)
    try:
        async with asyncio.timeout(RESOLVE_TIMEOUT):
            hosts = await look_up(host, None, socket.SOCK_DGRAM)
    except TimeoutError:
        raise OSError(f"no answer within {RESOLVE_TIMEOUT:g} s") from None
    except UnicodeError as error:
        raise OSError("it is no host name") from error
    # The zone of a link-local address means nothing to other hosts.
    return tuple(dict.fromkeys(ip_address(found.partition("%")[0]) for found in hosts))


async def resolve_setting(key: str, host: str) -> IpAddress:
    """Return the IP address of a configured host, IPv4 if it has both. `Io` that names `key`."""
    try:
        return min(await resolve(host), key=lambda ip: ip.version)
    except OSError as error:
        raise errors.Io(
            f"`{key}` {host!r} cannot be resolved ({error.strerror or error}): set it to an IP "
            "address, or to a name that this host can resolve"
        ) from error


async def find_advertise_address(
    advertise_address: str | None, listen: IpAddress, seeds: Sequence[str]
) -> IpAddress:
    """Return the IP address at which other nodes reach this one.

    That is `advertise_address`, else the address that the node listens on, else the private address
    from which this host reaches its seeds. `Io`, saying what to set, when there is none.
    """
    if advertise_address is not None:
        ip = await resolve_setting("advertise_address", advertise_address)
        problem = f"`advertise_address` {ip} is not an address that others can reach"
    else:
        ip = listen
        problem = f"`listen_address` {ip} is every interface, and no private address was found"
        if ip.is_unspecified:
            ip = await _find_private_address(seeds, ipv6=ip.version == 6) or ip
    if ip.is_unspecified:
        raise errors.Io(
            f"{problem}: set `advertise_address` (or QW_ADVERTISE_ADDRESS) to the address at which "
            "other nodes reach this one"
        )
    return ip


async def _find_private_address(seeds: Sequence[str], *, ipv6: bool) -> IpAddress | None:
    """Return the private address from which this host reaches a seed, or else a distant host."""
    seed_hosts = [parse_seed(seed, 0).host for seed in seeds]
    hosts = (*seed_hosts, *_DISTANT_HOSTS, socket.gethostname())
    for targets in await asyncio.gather(*map(resolve, hosts), return_exceptions=True):
        for target in () if isinstance(targets, BaseException) else targets:
            source = source_address(target)
            is_usable = source is not None and (ipv6 or source.version == 4)
            if is_usable and any(source in network for network in _PRIVATE_NETWORKS):
                return source
    return None


def source_address(target: IpAddress) -> IpAddress | None:
    """Return the address from which this host sends to another one; None without a route."""
    family = socket.AF_INET if target.version == 4 else socket.AF_INET6
    with suppress(OSError), socket.socket(family, socket.SOCK_DGRAM) as probe:
        probe.connect((str(target), 9))  # chooses a route, and sends nothing
        return ip_address(probe.getsockname()[0].partition("%")[0])
    return None


# The endpoints of each seed, or why its name cannot be resolved.
SeedAddresses: TypeAlias = Mapping[Target, frozenset[tuple[str, int]] | str]


async def watch_seeds(seeds: Sequence[Target], on_change: Callable[[SeedAddresses], None]) -> None:
    """Report the addresses of the seeds, now and after each change; never returns."""
    known: SeedAddresses = {}

    async def resolve_seed(seed: Target) -> frozenset[tuple[str, int]] | str:
        try:
            return frozenset((str(ip), seed.port) for ip in await resolve(seed.host))
        except OSError as error:
            return error.strerror or str(error)

    while True:
        found = dict(zip(seeds, await asyncio.gather(*map(resolve_seed, seeds)), strict=True))
        for seed, reason in found.items():
            if isinstance(reason, str) and not isinstance(known.get(seed), str):
                log.warning(
                    "a name in `peer_seeds` cannot be resolved: it is tried again",
                    extra={"seed": seed.address, "reason": reason},
                )
        if found != known:
            known = found
            on_change(found)
        is_failing = any(isinstance(one, str) for one in found.values())
        await asyncio.sleep(RETRY_INTERVAL if is_failing else REFRESH_INTERVAL)
