"""A real PgBouncer in transaction mode, from PATH or else from Debian's package."""

from __future__ import annotations

import asyncio
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from urllib.parse import SplitResult, urlsplit

import pytest

from proxy.cli.demo.processes import free_port
from tests.support.waiting import until

CACHE = Path(sys.prefix) / "cache" / "pgbouncer"
PACKAGES = ("pgbouncer", "libc-ares2")


@asynccontextmanager
async def pgbouncer(
    *uris: str, pool_size: int, ignored: str = "", **overrides: str
) -> AsyncIterator[tuple[str, ...]]:
    """Run PgBouncer and yield a pooled URI for each database. Skip the test if it is unavailable.

    Args:
        *uris: The databases, all with the same user.
        pool_size: Server connections per database.
        ignored: The value of `ignore_startup_parameters`.
        **overrides: Further settings.
    """
    program = await asyncio.to_thread(_find_program)
    directory = Path(tempfile.mkdtemp(prefix="metastore-proxy-pgbouncer-"))
    port = free_port()
    overrides |= {"default_pool_size": str(pool_size), "ignore_startup_parameters": ignored}
    process = _start(program, directory, port, [urlsplit(uri) for uri in uris], overrides)
    log = directory / "log"
    try:
        await until(lambda: "process up" in log.read_text(), log.read_text)
        first = urlsplit(uris[0])
        login = f"{first.username}:{first.password}@127.0.0.1:{port}"
        yield tuple(f"postgresql://{login}/db{n}?pgbouncer=true" for n in range(len(uris)))
    finally:
        # After SIGTERM, newer versions wait for their clients.
        process.kill()
        process.wait()
        shutil.rmtree(directory, ignore_errors=True)


async def supports_prepared_statements() -> bool:
    """Return whether PgBouncer has the setting `max_prepared_statements`, which is new in 1.21."""
    command = [await asyncio.to_thread(_find_program), "--version"]
    output = await asyncio.to_thread(subprocess.check_output, command, env=_environment())
    major, minor = output.split()[1].split(b".")[:2]
    return (int(major), int(minor)) >= (1, 21)


def _environment() -> dict[str, str]:
    return {**os.environ, "LD_LIBRARY_PATH": f"{CACHE}/usr/lib/x86_64-linux-gnu"}


def _start(
    program: str,
    directory: Path,
    port: int,
    targets: list[SplitResult],
    overrides: dict[str, str],
) -> subprocess.Popen[bytes]:
    # When started as root, PgBouncer switches to an unprivileged user.
    directory.chmod(0o755)
    users = directory / "users"
    users.write_text(f'"{targets[0].username}" "{targets[0].password}"\n')
    settings = {
        "listen_addr": "127.0.0.1",
        "listen_port": port,
        "unix_socket_dir": "",
        "auth_type": "scram-sha-256",
        "auth_file": users,
        "pool_mode": "transaction",
        "max_client_conn": 200,
        **overrides,
    }
    if os.geteuid() == 0:
        settings["user"] = "nobody"
    databases = [
        f"db{number} = host={target.hostname} port={target.port} dbname={target.path[1:]}"
        for number, target in enumerate(targets)
    ]
    lines = ["[databases]", *databases, "[pgbouncer]", *(f"{k} = {v}" for k, v in settings.items())]
    config = directory / "pgbouncer.ini"
    config.write_text("\n".join([*lines, ""]))
    with (directory / "log").open("wb") as output:
        return subprocess.Popen(
            [program, str(config)],
            env=_environment(),
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=subprocess.STDOUT,
        )


def _find_program() -> str:
    if installed := shutil.which("pgbouncer"):
        return installed
    program = CACHE / "usr" / "sbin" / "pgbouncer"
    if not program.exists():
        CACHE.parent.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=CACHE.parent) as directory:
            unpacked = Path(directory) / "unpacked"
            download = ["apt-get", "-o", "APT::Sandbox::User=root", "download", *PACKAGES]
            try:
                subprocess.run(download, cwd=directory, check=True, capture_output=True, timeout=60)
                for archive in Path(directory).glob("*.deb"):
                    subprocess.run(["dpkg-deb", "-x", str(archive), str(unpacked)], check=True)
            except (OSError, subprocess.SubprocessError) as error:
                pytest.skip(f"pgbouncer is not on PATH and could not be downloaded: {error}")
            # Install atomically, because other test processes may be doing the same.
            try:
                unpacked.rename(CACHE)
            except OSError:
                # Ignore the error if another process won the race.
                if not program.exists():
                    raise
    # The download relies on the system for its other libraries, such as libevent.
    try:
        subprocess.run([program, "--version"], env=_environment(), check=True, capture_output=True)
    except (OSError, subprocess.SubprocessError) as error:
        pytest.skip(f"pgbouncer is not on PATH, and the downloaded one cannot start: {error}")
    return str(program)
