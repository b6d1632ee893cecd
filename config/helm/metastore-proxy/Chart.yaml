apiVersion: v2
name: metastore-proxy
description: A gRPC metastore for Quickwit that serves reads from PostgreSQL's streaming replicas.
type: application
version: 0.5.0
appVersion: 0.5.0
kubeVersion: ">=1.27.0-0"
keywords: [quickwit, metastore, postgresql]
