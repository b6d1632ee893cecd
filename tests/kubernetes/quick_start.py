"""Runs the commands of docs/kubernetes.md, as they are written."""

from __future__ import annotations

import os
import re
import subprocess
from dataclasses import dataclass
from typing import Final

from proxy import __version__
from tests.docs.pages import KUBERNETES_GUIDE, ROOT, blocks, installation_commands
from tests.kubernetes.cluster import (
    CONTEXT_VARIABLE,
    PROXY_IMAGE,
    QUICKWIT_CHART,
    TIMEOUT_SECONDS,
    CommandError,
    Namespace,
    image_values,
)
from tests.kubernetes.postgres import PASSWORD
from tests.support.programs import find_program

MAX_COMMANDS: Final = 6


def _find_in_guide(text: str) -> str:
    (block,) = (block for block in blocks(KUBERNETES_GUIDE) if text in block.text)
    return block.text.rstrip()


def create_users_script(pod: str, database: str) -> str:
    """Return the first command of the production checklist, for the owner from roles.sql."""
    script = _find_in_guide("roles.sql").replace("POSTGRES_POD", pod)
    return script.replace("'DATABASE'", database).replace("'USER'", "quickwit_owner")


def _fill_in_uri(command: str, database: str) -> str:
    command = command.replace("USER:PASSWORD", f"quickwit_owner:{PASSWORD}")
    return command.replace("DATABASE", database).replace("@replica:", "@standby:")


def _with_local_chart(command: str) -> str:
    return command.replace("quickwit --repo https://helm.quickwit.io", QUICKWIT_CHART)


@dataclass(frozen=True)
class QuickStart:
    """A shell in a clone of the repository, for a Quickwit release in `namespace`."""

    namespace: Namespace

    def install(
        self, database: str, timeout: int = TIMEOUT_SECONDS, servers_in: Namespace | None = None
    ) -> None:
        """Follow steps 1 and 2. The cluster already has the image, from the same Dockerfile.

        Args:
            servers_in: The namespace of the PostgreSQL servers, if it is not Quickwit's.
        """
        commands = installation_commands()
        assert len(commands) <= MAX_COMMANDS
        build, create_secret, install, *_ = commands
        assert re.match("docker build --push .*-f config/docker/Dockerfile ", build)
        create_secret = _fill_in_uri(create_secret, database)
        if servers_in is not None:
            create_secret = create_secret.replace(":5432", f".{servers_in.name}:5432")
        self._run(create_secret)
        image = image_values(PROXY_IMAGE)
        install = install.replace("registry.example.org/metastore-proxy", image["repository"])
        if image["tag"] != __version__:
            install += f" --set image.tag={image['tag']}"
        self._run(f"{install} --timeout={timeout}s")

    def create_sync_indexes(self) -> str:
        """Follow step 3, and return the output."""
        return self._run(installation_commands()[3])

    def turn_setting_on(self) -> None:
        """Follow step 4."""
        self._upgrade_quickwit(installation_commands()[4])

    def turn_setting_off(self) -> None:
        """Follow the Kubernetes guide."""
        self._upgrade_quickwit(_find_in_guide("value=false"))

    def turn_setting_off_without_waiting(self) -> None:
        """Follow the Kubernetes guide's first step for unready searchers."""
        self._run(_with_local_chart(_find_in_guide("value=false")).replace(" --wait", ""))

    def delete_searchers(self) -> None:
        """Follow the Kubernetes guide's second step for unready searchers."""
        self._run(_find_in_guide("component=searcher"))
        self.namespace.wait_for_rollouts()

    def is_setting_on(self) -> bool:
        """Ask a searcher for its setting, as the Kubernetes guide does."""
        command = _find_in_guide("/api/v1/config")
        output = self._run(
            command.replace("namespaces/quickwit", f"namespaces/{self.namespace.name}")
        )
        _, value = output.split(":")
        return {"true": True, "false": False}[value.strip()]

    def store_new_uris(self) -> None:
        """Follow step 2 of the production checklist."""
        self._run(_find_in_guide("patch secret"))

    def create_users(self, database: str) -> str:
        """Follow the production checklist, and return the output."""
        return self._run(create_users_script("primary", database))

    def create_sync_indexes_as_owner(self, database: str) -> str:
        """Follow the Kubernetes guide, and return the output."""
        return self._run(_fill_in_uri(_find_in_guide("QW_METASTORE_URI='"), database))

    def preview_upgrade(self) -> str:
        """Return the manifests that the guide's upgrade would apply without a values file."""
        return self._run(f"{_find_in_guide('--set image.tag=')} --dry-run=server")

    def check_status(self) -> str:
        """Follow step 5, and return the output."""
        return self._run(installation_commands()[5])

    def _upgrade_quickwit(self, command: str) -> None:
        self._run(f"{_with_local_chart(command)} --timeout={TIMEOUT_SECONDS}s")
        self.namespace.wait_for_rollouts()

    def _run(self, command: str) -> str:
        context = os.environ[CONTEXT_VARIABLE]
        command = command.replace("-n quickwit", f"-n {self.namespace.name}")
        functions = (
            f'kubectl() {{ "{find_program("kubectl")}" --context="{context}" "$@"; }}',
            f'helm() {{ "{find_program("helm")}" --kube-context="{context}" "$@"; }}',
        )
        script = "\n".join([*functions, command])
        result = subprocess.run(
            ["/bin/sh", "-ec", script], cwd=ROOT, capture_output=True, text=True, check=False
        )
        if result.returncode != 0:
            raise CommandError(f"{command}: {result.stdout}{result.stderr}")
        return result.stdout
