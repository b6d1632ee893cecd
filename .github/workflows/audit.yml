# Checks the pinned Python dependencies for known vulnerabilities. The weekly run catches advisories
# that are published after a version was pinned.
name: Dependency audit
on:
  push:
    branches: [main]
  pull_request:
    paths: [requirements.txt, "config/requirements/**", .github/workflows/audit.yml]
  schedule:
    - cron: "29 5 * * 3"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  audit:
    strategy:
      fail-fast: false
      matrix:
        # The image has its own job, to show whether a finding affects users. The lock files that
        # are not listed are subsets of requirements.txt.
        lock:
          - config/requirements/image.txt
          - requirements.txt
          - config/requirements/bench.txt
          - config/requirements/mutate.txt
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - uses: actions/setup-python@5fda3b95a4ea91299a34e894583c3862153e4b97 # v7.0.0
        with:
          python-version: "3.11"
      - run: pip install pip-audit==2.10.1
      - run: pip-audit --strict --disable-pip --require-hashes --requirement "$LOCK"
        env:
          LOCK: ${{ matrix.lock }}
