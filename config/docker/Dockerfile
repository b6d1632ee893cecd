# One image for all roles. It accepts the same arguments and environment variables as Quickwit's
# image, so Quickwit's Helm chart can run it too. Unlike that image, it does not read
# /quickwit/config/quickwit.yaml: mount the config at /quickwit/node.yaml, or set QW_CONFIG.
#
#   docker build -f config/docker/Dockerfile -t metastore-proxy .
#   docker run -e QW_METASTORE_URI=... -p 7280-7281:7280-7281 metastore-proxy run --service metastore

FROM python:3.14.10-slim-trixie AS build

ENV PIP_DISABLE_PIP_VERSION_CHECK=1 PIP_NO_CACHE_DIR=1
WORKDIR /source
# Dependencies get their own layer, because they change less often than the code.
COPY config/requirements/build.txt config/requirements/image.txt ./
RUN python -m venv --without-pip /opt/metastore-proxy \
    && pip install --require-hashes -r build.txt \
    && pip --python /opt/metastore-proxy/bin/python install --require-hashes --only-binary :all: -r image.txt
COPY pyproject.toml README.md LICENSE ./
COPY proxy proxy
RUN pip wheel --no-deps --no-build-isolation --wheel-dir /wheels . \
    && pip --python /opt/metastore-proxy/bin/python install --no-deps /wheels/*.whl
# Platforms inject tracers through PYTHONPATH, which break gRPC streams or replace our dependencies.
# -I ignores all PYTHON* variables, so -B takes the place of PYTHONDONTWRITEBYTECODE.
RUN sed -i '1s/$/ -IB/' /opt/metastore-proxy/bin/metastore-proxy /opt/metastore-proxy/bin/metastore-proxy-health

FROM python:3.14.10-slim-trixie

LABEL org.opencontainers.image.title="metastore-proxy" \
      org.opencontainers.image.description="A read-replica routing proxy for Quickwit's metastore, with a local cache" \
      org.opencontainers.image.licenses="Apache-2.0"

# Remove the package installers, and create a data directory that any user ID can write to.
RUN python -m pip uninstall --yes pip setuptools wheel \
    && rm -rf /usr/local/lib/python3.*/ensurepip \
    && install --directory --mode=1777 /quickwit/qwdata
# The base image has no bytecode, so every health check would compile its modules again. The standard
# library's tests include invalid files, on which compileall fails.
RUN python -m compileall -q -x '/(test|tests|idle_test|site-packages)/' /usr/local/lib/python3.*/
COPY --from=build /opt/metastore-proxy /opt/metastore-proxy
COPY --chmod=755 config/docker/node.yaml /quickwit/node.yaml

# As in Quickwit's image, QW_LISTEN_ADDRESS overrides the config file. `::` includes IPv4.
ENV PATH=/opt/metastore-proxy/bin:$PATH \
    PYTHONDONTWRITEBYTECODE=1 \
    QW_CONFIG=/quickwit/node.yaml \
    QW_LISTEN_ADDRESS=::

WORKDIR /quickwit
# The default `data_dir`, where replica nodes keep their cache. Everything else can be read-only.
VOLUME /quickwit/qwdata
# HTTP, gRPC and gossip.
EXPOSE 7280 7281 7280/udp
# The user ID from Quickwit's chart. Any other ID works too, without a passwd entry.
USER 1005:1005
HEALTHCHECK --interval=10s --timeout=5s --start-period=60s --retries=3 CMD ["metastore-proxy-health"]
# The kernel discards signals for PID 1 until it installs a handler. A blocked signal stays pending.
ENTRYPOINT ["env", "--block-signal=TERM", "metastore-proxy"]
CMD ["run"]
