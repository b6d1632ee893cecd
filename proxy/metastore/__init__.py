"""Quickwit's 43 metastore RPCs, implemented on PostgreSQL.

`handlers` maps each RPC to its function. There is one module per entity, with its SQL in `sql/`.
"""

from proxy.metastore.metastore import Metastore

__all__ = ["Metastore"]
