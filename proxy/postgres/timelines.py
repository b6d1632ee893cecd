"""The timelines that a process has seen, which tell a former primary from its successor."""

from __future__ import annotations

from proxy.postgres.heartbeat import Heartbeat
from proxy.postgres.server_info import ServerInfo


class Timelines:
    """Remembers each server's timeline, and the newest one of each system. 0 means unknown.

    Nothing is persisted, so a restart accepts a database that was restored to an older timeline.
    """

    def __init__(self) -> None:
        self._by_incarnation: dict[str, int] = {}
        self._newest_by_system: dict[str | None, int] = {}

    @property
    def system_ids(self) -> set[str]:
        """The system identifiers that have been seen."""
        return {system_id for system_id in self._newest_by_system if system_id is not None}

    def record(self, server: ServerInfo, heartbeat: Heartbeat | None = None) -> None:
        """Record what a connection has found.

        Args:
            heartbeat: The heartbeat that it sees. An unprivileged role has no other timely source
                for the timeline of a standby.
        """
        timeline = server.timeline
        # A restored dump and a logical subscriber contain the heartbeat of another database.
        if server.in_recovery and heartbeat is not None and heartbeat.identity == server.identity:
            timeline = heartbeat.timeline
        if timeline:
            # The timeline of a running server never decreases.
            timeline = max(timeline, self.of_server(server))
        self._by_incarnation[server.incarnation] = timeline
        self._newest_by_system[server.system_id] = max(timeline, self.newest(server))

    def of_server(self, server: ServerInfo) -> int:
        """Return the timeline that the latest connection to a server found."""
        return self._by_incarnation.get(server.incarnation, 0)

    def newest(self, server: ServerInfo) -> int:
        """Return the newest timeline that any server of the same system has been on."""
        return self._newest_by_system.get(server.system_id, 0)

    def is_superseded(self, server: ServerInfo) -> bool:
        """Return whether a server is known to be on an older timeline than another one."""
        return 0 < self.of_server(server) < self.newest(server)
