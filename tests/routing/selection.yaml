# Which backend takes a call. See test_selection.py for the fields.

# Reads that accept data of any age
- name: an eventual read takes any serving replica, however old
  backends: p1+ r1+ r2+
  lag: {r1: 3600}
  expect: [r1 replica, r2 replica]
- name: a replica without a connection is left out
  backends: p1+ r1- r2+
  expect: [r2 replica]
- name: a replica that does not serve is left out
  backends: p1+ r1! r2+
  expect: [r2 replica]
- name: a replica that has not answered yet is left out
  backends: p1+ r1? r2+
  expect: [r2 replica]
- name: without a serving replica the primary takes the read
  backends: p1+ r1- r2!
  expect: [p1 fallback]
- name: a backend that failed the call is not tried again
  backends: p1+ r1+ r2+
  tried: [r1]
  expect: [r2 replica]
- name: the last attempt is the primary's
  backends: p1+ r1+ r2+ r3+
  tried: [r1, r2]
  expect: [p1 fallback]
- name: the last attempt is another replica's where there is no primary
  backends: p1- r1+ r2+ r3+
  tried: [r1, r2]
  expect: [r3 replica]
- name: when all replicas failed the call the primary is tried
  backends: p1+ r1+ r2+
  tried: [r1, r2]
  expect: [p1 fallback]
- name: when all backends failed the call none is left
  backends: p1+ r1+
  tried: [r1, p1]
  expect: []
- name: reads go on without a primary
  backends: p1- r1+
  lag: {r1: 60}
  expect: [r1 replica]

# Bounds on the age
- name: a replica within the bound is eligible
  backends: p1+ r1+
  require: {max_lag: 1}
  lag: {r1: 0.9}
  expect: [r1 replica]
- name: a replica exactly at the bound is eligible
  backends: p1+ r1+
  require: {max_lag: 1}
  lag: {r1: 1}
  expect: [r1 replica]
- name: a replica over the bound is not eligible
  backends: p1+ r1+
  require: {max_lag: 1}
  lag: {r1: 1.01}
  expect: [p1 fallback]
- name: unknown lag counts as too old
  backends: p1+ r1+
  require: {max_lag: 3600}
  expect: [p1 fallback]
- name: only the fresh one of two replicas is eligible
  backends: p1+ r1+ r2+
  require: {max_lag: 1}
  lag: {r1: 0.1, r2: 30}
  expect: [r1 replica]
- name: a busy fresh replica goes before an idle old one
  backends: p1+ r1+ r2+
  require: {max_lag: 1}
  lag: {r1: 0.1, r2: 30}
  in_flight: {r1: 50}
  expect: [r1 replica]
- name: a bound of 0 is for the primary
  backends: p1+ r1+
  require: {max_lag: 0}
  lag: {r1: 0.001}
  expect: [p1 fallback]

# Stale answers
- name: without a primary a replica over its bound answers
  backends: p1- r1+
  require: {max_lag: 1}
  lag: {r1: 30}
  expect: [r1 stale]
- name: without a primary a replica of unknown lag answers
  backends: p1- r1+
  require: {max_lag: 1}
  expect: [r1 stale]
- name: without stale answers an unready primary is asked
  backends: p1! r1+
  require: {max_lag: 1}
  lag: {r1: 30}
  policy: {serve_stale: false}
  expect: [p1 fallback]
- name: without stale answers and without a primary none is left
  backends: p1- r1+
  require: {max_lag: 1}
  lag: {r1: 30}
  policy: {serve_stale: false}
  expect: []
- name: a fresh replica goes before a stale one
  backends: p1- r1+ r2+
  require: {max_lag: 1}
  lag: {r1: 30, r2: 0.5}
  expect: [r2 replica]
- name: after the primary failed the call a stale replica answers
  backends: p1+ r1+
  require: {max_lag: 1}
  lag: {r1: 30}
  tried: [p1]
  expect: [r1 stale]
- name: a required position is never overridden
  backends: p1- r1+
  require: {max_lag: 60, min_lsn: 0/50}
  lag: {r1: 30}
  replayed: {r1: 0/40}
  expect: []

# Required positions
- name: a replica that has replayed the position is eligible
  backends: p1+ r1+
  require: {min_lsn: 0/50}
  lag: {r1: 30}
  replayed: {r1: 0/50}
  expect: [r1 replica]
- name: a replica that keeps up is asked for a position it is not known to have
  backends: p1+ r1+
  require: {min_lsn: 0/50}
  lag: {r1: 0.2}
  replayed: {r1: 0/40}
  expect: [r1 replica]
- name: after one replica was behind the others that keep up are not asked
  backends: p1+ r1+ r2+
  behind: [r1]
  require: {min_lsn: 0/50}
  lag: {r1: 0.2, r2: 0.2}
  replayed: {r1: 0/40, r2: 0/40}
  expect: [p1 fallback]
- name: after one replica was behind another that has the position is asked
  backends: p1+ r1+ r2+
  behind: [r1]
  require: {min_lsn: 0/50}
  lag: {r1: 0.2, r2: 0.2}
  replayed: {r1: 0/40, r2: 0/50}
  expect: [r2 replica]
- name: a replica that lags behind the position is not eligible
  backends: p1+ r1+
  require: {min_lsn: 0/50}
  lag: {r1: 2}
  replayed: {r1: 0/40}
  expect: [p1 fallback]
- name: a replica that reports no position is not asked for one
  backends: p1+ r1+
  require: {min_lsn: 0/50}
  expect: [p1 fallback]
- name: positions compare as numbers
  backends: p1+ r1+
  require: {min_lsn: 1/0}
  lag: {r1: 5}
  replayed: {r1: 0/FFFFFFFF}
  expect: [p1 fallback]
- name: an answer with a position comes from a replica that reports one
  backends: p1+ r1+ r2+
  require: {needs_lsn: true}
  replayed: {r2: 0/1}
  expect: [r2 replica]

# Other clusters, and primaries whose database was demoted
- name: a replica of another cluster takes nothing
  backends: p1+ r1+
  foreign: [r1]
  expect: [p1 fallback]
- name: a replica of another cluster gives no stale answer
  backends: p1- r1+
  foreign: [r1]
  require: {max_lag: 1}
  expect: []
- name: a primary of another cluster takes nothing
  backends: p1+ p2+
  foreign: [p1]
  rpc: CreateIndex
  expect: [p2 primary]
- name: no write goes to a primary in recovery
  backends: p1+
  in_recovery: [p1]
  rpc: CreateIndex
  expect: []
- name: a write goes to the primary that is not in recovery
  backends: p1+ p2+
  in_recovery: [p2]
  rpc: CreateIndex
  expect: [p1 primary]
- name: no write goes to a primary that another was promoted in place of
  backends: p1+ p2+ p3+
  timeline: {p1: 1, p2: 2}
  rpc: CreateIndex
  expect: [p2 primary, p3 primary]
- name: an ejected primary is better than one that it was promoted in place of
  backends: p1+ p2+
  timeline: {p1: 1, p2: 2}
  ejected: [p2]
  rpc: CreateIndex
  expect: [p2 primary]
- name: a read for the primary avoids one in recovery
  backends: p1+
  in_recovery: [p1]
  rpc: ListShards
  expect: []
- name: a primary in recovery takes an eventual read
  backends: p1+ r1-
  in_recovery: [p1]
  expect: [p1 fallback]
- name: a primary in recovery takes no read with a bound
  backends: p1+ r1-
  in_recovery: [p1]
  require: {max_lag: 60}
  expect: []

# Load balancing and zones
- name: the replica with fewer calls in flight is chosen
  backends: p1+ r1+ r2+
  in_flight: {r1: 5, r2: 4}
  expect: [r2 replica]
- name: the busiest of three replicas is not chosen
  backends: p1+ r1+ r2+ r3+
  in_flight: {r1: 9, r2: 1, r3: 1}
  expect: [r2 replica, r3 replica]
- name: replicas with equally many calls in flight get equally many
  backends: p1+ r1+ r2+
  in_flight: {r1: 3, r2: 3}
  expect: [r1 replica, r2 replica]
- name: replicas of the client's own zone go first
  backends: p1+ r1+ r2+
  zones: {r1: a, r2: b}
  policy: {zone: a}
  expect: [r1 replica]
- name: a client without a zone uses all replicas
  backends: p1+ r1+ r2+
  zones: {r1: a}
  expect: [r1 replica, r2 replica]
- name: a fresh replica of another zone goes before an old one
  backends: p1+ r1+ r2+
  zones: {r1: a, r2: b}
  policy: {zone: a}
  require: {max_lag: 1}
  lag: {r1: 5, r2: 0.2}
  expect: [r2 replica]
- name: without a replica in its zone the client uses all
  backends: p1+ r1+ r2+ r3-
  zones: {r1: a, r2: b, r3: c}
  policy: {zone: c}
  expect: [r1 replica, r2 replica]

# Circuit breakers
- name: an ejected replica is left out
  backends: p1+ r1+ r2+
  ejected: [r1]
  expect: [r2 replica]
- name: when all replicas are ejected the primary takes the read
  backends: p1+ r1+ r2+
  ejected: [r1, r2]
  expect: [p1 fallback]
- name: without a primary an ejected replica is tried
  backends: p1- r1+
  ejected: [r1]
  expect: [r1 replica]
- name: an ejected primary is avoided
  backends: p1+ p2+
  ejected: [p1]
  rpc: CreateIndex
  expect: [p2 primary]
- name: an ejected primary is better than none
  backends: p1+
  ejected: [p1]
  rpc: CreateIndex
  expect: [p1 primary]

# The limit of fallbacks
- name: at the limit a read finds no backend
  backends: p1+ r1-
  fallbacks: 2
  expect: []
- name: below the limit the primary takes one more read
  backends: p1+ r1-
  fallbacks: 1
  expect: [p1 fallback]
- name: at the limit a replica over its bound answers
  backends: p1+ r1+
  require: {max_lag: 1}
  lag: {r1: 9}
  fallbacks: 2
  expect: [r1 stale]
- name: at the limit a required position is not given up
  backends: p1+ r1+
  require: {min_lsn: 0/50}
  replayed: {r1: 0/40}
  lag: {r1: 9}
  fallbacks: 2
  expect: []
- name: at the limit an ejected replica stays ejected
  backends: p1+ r1+
  ejected: [r1]
  fallbacks: 2
  expect: []
- name: writes have no limit
  backends: p1+ r1+
  rpc: CreateIndex
  fallbacks: 2
  expect: [p1 primary]
- name: reads for the primary have no limit
  backends: p1+ r1+
  consistency: primary
  fallbacks: 2
  expect: [p1 primary]

# Routers
- name: a router takes reads
  backends: x1+ p1+ r1+
  expect: [x1 primary]
- name: a router takes writes
  backends: x1+ p1+ r1+
  rpc: CreateIndex
  expect: [x1 primary]
- name: without the router that was named the other nodes take calls
  backends: x1- p1+ r1+
  expect: [r1 replica]
- name: an ejected router gets no calls while another one serves
  backends: x1+ x2+
  ejected: [x1]
  expect: [x2 primary]
- name: an ejected router is better than no backend
  backends: x1+ x2-
  ejected: [x1]
  expect: [x1 primary]
- name: a node that has not told its role gets no calls
  backends: u1+
  expect: []

# Calls for the primary
- name: a write goes to the primary
  backends: p1+ r1+
  rpc: PublishSplits
  expect: [p1 primary]
- name: a read outside the six goes to the primary
  backends: p1+ r1+
  rpc: ListShards
  expect: [p1 primary]
- name: a read outside the six goes to a replica if its caller allows that
  backends: p1+ r1+
  rpc: ListShards
  allow_replica: true
  expect: [r1 replica]
- name: a write never goes to a replica
  backends: p1- r1+
  rpc: DeleteIndex
  allow_replica: true
  expect: []
- name: without a serving primary an unready one is asked
  backends: p1- p2! p3? r1+
  rpc: DeleteIndex
  expect: [p2 primary]
