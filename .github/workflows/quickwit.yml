# Tests compatibility with an unmodified Quickwit binary from the official image. The weekly run
# adds the newest release, which users upgrade to, and `edge`, to detect protocol and schema changes early.
name: Quickwit
on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 4 * * 1"
  workflow_dispatch:
  workflow_call:

permissions:
  contents: read

jobs:
  quickwit:
    strategy:
      fail-fast: false
      matrix:
        tag: ${{ fromJSON(github.event_name == 'schedule' && '["0.9.3", "newest", "edge"]' || '["0.9.3"]') }}
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - uses: actions/setup-python@5fda3b95a4ea91299a34e894583c3862153e4b97 # v7.0.0
        with:
          python-version: "3.14"
      - name: Extract the Quickwit binary
        env:
          TAG: ${{ matrix.tag }}
        run: |
          # The image tag `latest` can be older, and Quickwit's GitHub releases include other artifacts.
          if [ "$TAG" = newest ]; then
            tags=$(git ls-remote --tags --refs https://github.com/quickwit-oss/quickwit)
            TAG=$(sed -nE 's|.*refs/tags/v([0-9]+[.][0-9]+[.][0-9]+)$|\1|p' <<<"$tags" | sort -V | tail -n 1)
          fi
          container=$(docker create "quickwit/quickwit:${TAG:?}")
          docker cp "$container:/usr/local/bin/quickwit" "$RUNNER_TEMP/quickwit"
          "$RUNNER_TEMP/quickwit" --version
          echo "QUICKWIT_BIN=$RUNNER_TEMP/quickwit" >> "$GITHUB_ENV"
      - name: Extract Kafka
        run: |
          container=$(docker create apache/kafka:4.1.0)
          docker cp "$container:/opt/kafka" "$RUNNER_TEMP/kafka"
          echo "KAFKA_HOME=$RUNNER_TEMP/kafka" >> "$GITHUB_ENV"
      - name: Install Prometheus
        run: |
          sudo apt-get update
          sudo apt-get install --yes --no-install-recommends prometheus
      - run: make test-quickwit
      # These suites need Quickwit for all or part of their work, which `.ci/run` does not cover.
      - run: make bench-smoke BENCH_ARGS="database-load overload read-throughput searcher-latency"
