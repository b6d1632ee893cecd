# Replica lag as derived from WAL positions. See test_replication.py for the fields.

- name: a caught-up replica is fresh as of the poll
  reports: [[0, p1, 0/100], [0.1, r1, 0/100]]
  at: 1
  lag: {r1: 1}
- name: an idle primary does not make a replica stale
  reports:
    - [0, p1, 0/100]
    - [0.1, r1, 0/100]
    - [60, p1, 0/100]
    - [60.1, r1, 0/100]
  at: 60.5
  lag: {r1: 0.5}
- name: lag is measured from the last position that the replica reached
  reports:
    - [0, p1, 0/100]
    - [1, p1, 0/200]
    - [2, p1, 0/300]
    - [2.1, r1, 0/250]
  at: 3
  lag: {r1: 2}
- name: lag grows while replay is paused
  reports:
    - [0, p1, 0/100]
    - [0.1, r1, 0/100]
    - [1, p1, 0/200]
    - [1.1, r1, 0/100]
    - [9, p1, 0/900]
    - [9.1, r1, 0/101]
  at: 10
  lag: {r1: 10}
- name: lag grows while the primary is unresponsive
  reports:
    - [0, p1, 0/100]
    - [0.1, r1, 0/100]
    - [8, r1, 0/100]
  at: 8.1
  lag: {r1: 8.1}
- name: lag grows while the replica is unresponsive
  reports:
    - [0, p1, 0/100]
    - [0.1, r1, 0/100]
    - [8, p1, 0/100]
  at: 8.1
  lag: {r1: 7.95}
- name: lag is unknown without a position from the primary
  reports: [[0, r1, 0/100]]
  at: 1
  lag: {r1: null}
- name: lag is unknown if the replica has reached no sampled position
  reports: [[0, p1, 0/100], [0.1, r1, 0/50]]
  at: 1
  lag: {r1: null}
- name: lag is unknown if the replica reports no position
  reports: [[0, p1, 0/100], [0.1, r1, null]]
  at: 1
  lag: {r1: null}
- name: lag becomes unknown when the replica stops reporting its position
  reports: [[0, p1, 0/100], [0.1, r1, 0/100], [0.3, r1, null]]
  at: 1
  lag: {r1: null}
- name: lag is unknown if the replica reports no timeline
  reports: [[0, p1, 0/100], [0.1, r1, 0/100, {timeline: 0}]]
  at: 1
  lag: {r1: null}
- name: lag is unknown on another timeline, regardless of position
  reports: [[0, p1, 0/100], [0.1, r1, 0/900, {timeline: 2}]]
  at: 1
  lag: {r1: null}
- name: lag is unknown on the old timeline after a promotion
  reports:
    - [0, p1, 0/100]
    - [0.1, r1, 0/100]
    - [1, p1, 0/200, {timeline: 2}]
    - [1.1, r1, 0/900]
  at: 2
  lag: {r1: null}
- name: lag is known again once the replica follows the new timeline
  reports:
    - [0, p1, 0/100]
    - [1, p1, 0/200, {timeline: 2}]
    - [1.1, r1, 0/200, {timeline: 2}]
  at: 2
  lag: {r1: 1}
- name: the primary with the higher timeline wins
  reports:
    - [0, p1, 0/100, {timeline: 2}]
    - [0.5, p2, 0/900, {timeline: 1}]
    - [0.6, r1, 0/900, {timeline: 1}]
    - [0.6, r2, 0/100, {timeline: 2}]
  at: 1
  lag: {r1: null, r2: 1}
- name: lag is unknown on a promoted replica while the old primary is in use
  reports:
    - [0, p1, 0/100]
    - [0.1, r1, 0/900, {timeline: 2, in_recovery: false}]
  at: 1
  lag: {r1: null}
- name: a primary node's position is ignored while its database is in recovery
  reports:
    - [0, p1, 0/100]
    - [5, p2, 0/50, {in_recovery: true}]
    - [5.1, r1, 0/100]
  at: 6
  lag: {r1: 6}
- name: a replica of another cluster is foreign
  reports: [[0, p1, 0/100], [0.1, r1, 0/900, {identity: other}]]
  at: 1
  lag: {r1: null}
  foreign: [r1]
- name: a replica of another cluster is foreign even if it reports first
  reports: [[0, r1, 0/900, {identity: other}], [0.1, p1, 0/100]]
  at: 1
  lag: {r1: null}
  foreign: [r1]
- name: a replica without an identity is not foreign, but its lag is unknown
  reports: [[0, p1, 0/100], [0.1, r1, 0/100, {identity: ""}]]
  at: 1
  lag: {r1: null}
- name: no backend is foreign if none reports an identity
  reports: [[0, p1, 0/100, {identity: ""}], [0.1, r1, 0/100, {identity: ""}]]
  at: 1
  lag: {r1: 1}
- name: the first primary wins a tie between two clusters
  reports:
    - [0, p1, 0/100]
    - [0.1, p2, 0/900, {identity: other}]
    - [0.2, r1, 0/100]
  at: 1
  lag: {r1: 1}
  foreign: [p2]
- name: the cluster with the most primary nodes wins
  reports:
    - [0, p1, 0/900, {identity: other}]
    - [0.1, p2, 0/100]
    - [0.2, p3, 0/100]
    - [0.3, r1, 0/100]
  at: 1
  lag: {r1: 0.8}
  foreign: [p1]
- name: lag becomes unknown if the replica's position moves backward
  reports:
    - [0, p1, 0/100]
    - [0.1, r1, 0/100]
    - [1, p1, 0/200]
    - [1.1, r1, 0/50]
  at: 2
  lag: {r1: null}
- name: a slow poll of the primary counts from when it was sent
  reports: [[0, p1, 0/100, {latency: 5}], [5.1, r1, 0/100]]
  at: 6
  lag: {r1: 6}
- name: a replica is no fresher than its last report
  reports: [[0, r1, 0/100], [0.1, p1, 0/100]]
  at: 1
  lag: {r1: 0.95}
- name: out-of-order reports are ignored
  reports:
    - [0, p1, 0/100]
    - [1, p1, 0/100]
    - [1.1, r1, 0/100]
    - [0.5, r1, 0/90]
  at: 2
  lag: {r1: 1}
- name: positions beyond 32 bits are compared correctly
  reports: [[0, p1, 1/0], [0.1, r1, 0/FFFFFFFF], [0.1, r2, 1/0]]
  at: 1
  lag: {r1: null, r2: 1}

# Replica nodes that also estimate their own lag
- name: the fresher of two lag sources wins
  reports:
    - [0, p1, 0/100]
    - [1, p1, 0/200]
    - [1.1, r1, 0/150, {own_lag: 0.3}]
    - [1.1, r2, 0/200, {own_lag: 0.3}]
  at: 2
  lag: {r1: 1.2, r2: 1}
- name: the standby's estimate is used with Quickwit's own primary nodes
  reports: [[0, r1, 0/100, {own_lag: 0.3, source: standby}]]
  at: 1
  lag: {r1: 1.3}
- name: the standby's estimate is ignored while a primary reports its position
  reports:
    - [0, p1, 0/100]
    - [0.1, r1, 0/50, {own_lag: 0, source: standby}]
  at: 1
  lag: {r1: null}
- name: the standby's estimate is used again two minutes after the primary's last report
  reports:
    - [0, p1, 0/100]
    - [119, r1, 0/50, {own_lag: 0, source: standby}]
    - [121, r2, 0/50, {own_lag: 0, source: standby, timeline: 2}]
  at: 122
  lag: {r1: null, r2: 1}
- name: the heartbeat is ignored on an abandoned timeline
  reports:
    - [0, p1, 0/100, {timeline: 2}]
    - [0.1, r1, 0/900, {own_lag: 0.1}]
  at: 1
  lag: {r1: null}
- name: a node that serves from its cache during an outage reports its own lag
  reports:
    - [0, p1, 0/100]
    - [1, r1, null, {own_lag: 5, timeline: 0, identity: ""}]
  at: 2
  lag: {r1: 6}
- name: a foreign node remains foreign during a database outage
  reports:
    - [0, p1, 0/100]
    - [0.1, r1, 0/100, {identity: other}]
    - [1, r1, null, {own_lag: 0, timeline: 0, identity: ""}]
  at: 2
  lag: {r1: null}
  foreign: [r1]
- name: a skewed clock does not override WAL positions
  reports:
    - [0, p1, 0/100]
    - [1, p1, 0/200]
    - [30, p1, 0/200]
    - [30, r1, 0/100, {own_lag: 0}]
    - [30, r2, 0/50, {own_lag: 0}]
  at: 30
  lag: {r1: 30, r2: null}
- name: a writable clone of the primary is stale once the primary moves on
  reports:
    - [0, p1, 0/100]
    - [1, p1, 0/200]
    - [20, r1, 0/100, {own_lag: 0, source: wal, in_recovery: false}]
  at: 20
  lag: {r1: 20}
