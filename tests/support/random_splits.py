"""Random split metadata, with extreme times and awkward tags."""

from __future__ import annotations

import random

from tests.support.documents import (
    Document,
    split_metadata,
)

TAGS = ["a", "a:1", "1", "é\n", ",", '"', "$1 ?1", "_", "%"]
I64_MAX = 2**63 - 1
# Few distinct values, so that splits often lie exactly on the bound of a query.
TIMES = [-I64_MAX - 1, -I64_MAX, -(2**62), -1, *range(20), 1000, 2**40, 2**62, I64_MAX - 1, I64_MAX]


def random_split(rng: random.Random, split_id: str) -> Document:
    """Return split metadata with a random time range and tags."""
    start = rng.choice(TIMES)
    end = rng.choice(TIMES)
    if rng.random() < 0.7:
        end = min(start + rng.randrange(9), I64_MAX)
    time_range = None if rng.random() < 0.2 else {"start": start, "end": end}
    return split_metadata(split_id, time_range=time_range, tags=rng.sample(TAGS, rng.randrange(4)))
