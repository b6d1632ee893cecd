"""The poller's position in the history of the `splits` table. This module performs no I/O.

`update_timestamp` is the start time of the writing transaction, so a transaction that commits late
lands behind a plain timestamp cursor. Publishes are found regardless, because a publish starts only
after its splits have been staged. For any publish that a snapshot does not include, either:

- The snapshot does not include the staging either. The publish then started after every transaction
  in the snapshot, and its timestamp is ahead of the cursor.
- The snapshot shows its splits as staged. The cursor tracks these, and as soon as one is no longer
  staged, the poller reads back to the time of its staging. This is the *staged-split rule*.

Other writes are found only if they are shorter than the cursor's *overlap*. The cursor never passes
the timestamps in the data, whatever a clock says, because a lagging replica applies rows that look
old.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from typing import Final, TypeAlias

# Rows are dated by the primary database's clock, which may be this far ahead of a standby's. A
# later date comes from an import or a wrong clock, and is no evidence of how new a database is.
MAX_CLOCK_SKEW: Final = timedelta(minutes=1)

# The number of staged splits by `update_timestamp`, which in effect is by staging transaction.
StagedCounts: TypeAlias = Mapping[datetime, int]


@dataclass(frozen=True, slots=True)
class PollCursor:
    """Determines how far back a poll must read.

    Attributes:
        since: Every poll reads the rows with a later timestamp. It trails the snapshot by the
            overlap, and `watermark` by one advance, in case the lag is underestimated.
        watermark: The latest timestamp in the snapshot at which the cursor last advanced.
        staged: The splits that were staged in that snapshot, and still were at the last poll.
    """

    since: datetime
    watermark: datetime
    staged: StagedCounts

    def read_from(self, still_staged: StagedCounts) -> datetime:
        """Return the exclusive lower bound for a poll, given the current counts of `staged`."""
        changed = [
            staged_at
            for staged_at, count in self.staged.items()
            if still_staged.get(staged_at) != count
        ]
        return min([self.since, *changed])

    def after_poll(self, still_staged: StagedCounts) -> PollCursor:
        """Return the cursor without the staged splits whose outcome a poll has applied."""
        return replace(self, staged=still_staged)

    def advance(self, current: PollCursor) -> PollCursor:
        """Return `current`, the cursor of a fully applied snapshot, with an overlap added."""
        return replace(current, since=min(self.watermark, current.since))
