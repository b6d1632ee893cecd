# Runs the documented Kubernetes procedures on kind, with our image and Quickwit's official chart.
name: Kubernetes
on:
  push:
    branches: [main]
  pull_request:
  workflow_dispatch:
  workflow_call:

permissions:
  contents: read

jobs:
  kubernetes:
    # The runner image includes Docker, kind and kubectl.
    runs-on: ubuntu-24.04
    timeout-minutes: 100
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - uses: actions/setup-python@5fda3b95a4ea91299a34e894583c3862153e4b97 # v7.0.0
        with:
          python-version: "3.11"
      - name: Install Helm
        run: make .venv/.programs && test -e .venv/.programs
      - name: Create the cluster and load the image
        run: |
          docker build --file config/docker/Dockerfile --tag metastore-proxy:dev .
          kind create cluster --wait 5m
          kind load docker-image metastore-proxy:dev
      - run: make test-kubernetes
        env:
          METASTORE_PROXY_KUBE_CONTEXT: kind-kind
