"""`kvnode gateway` and `kvnode component`: Dapr's state API in front of a cluster.

Decides: how `cluster.toml`, options, the environment and Dapr's component files become the settings that the API is
handed; an option wins over the file.  Leaves to others: everything else (`kvnode.dapr`).
"""

from __future__ import annotations

import os
from dataclasses import replace
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING

import click
import msgspec

from kvclient.net.credentials import VARIABLES
from kvnode import config as configuration
from kvnode.admin import target
from kvnode.cli.base import command
from kvnode.cli.options import config_option, data_dir_option, specified
from kvnode.config import schema
from kvnode.util import logs

if TYPE_CHECKING:
    from kvnode.config import Config, GatewayConfig
    from kvnode.dapr.settings import DaprStore, GatewaySettings

REQUIRED = ("google.protobuf", "google.rpc", "grpc", "grpc_reflection", "httptools", "starlette", "uvicorn", "yaml")
"""What the extra `gateway` of `pyproject.toml` brings, by the names that are imported."""
INSTALL_HINT = "install it with `pip install '.[gateway]'` in the checkout, or `pip install 'FILE.whl[gateway]'`"


def is_installed() -> bool:
    """Return whether the gateway can run: nodes and the other commands need none of its dependencies."""
    try:
        return all(find_spec(name) for name in REQUIRED)
    except ModuleNotFoundError:  # not even the package that it would be in
        return False


def _require_extra() -> None:
    if not is_installed():
        raise click.ClickException(f"the Dapr API requires the gateway extra, which is not installed; {INSTALL_HINT}")


def _validate_setting(context: click.Context, parameter: click.Parameter, text: str | None) -> str | None:
    """Refuse what the cluster file could not say either."""
    if text is not None:
        schema.read_table(configuration.GatewayConfig, {str(parameter.name): text}, "the option")
    return text


@command(short_help="Serve the Dapr state API over HTTP and gRPC.")
@config_option
@data_dir_option
@click.option("--host", callback=_validate_setting, help="Address to listen on. Default: [gateway] host, or 127.0.0.1.")
@click.option(
    "--http-port",
    type=click.IntRange(0, 65535),
    help="HTTP port; 0 picks a free one. Default: [gateway] http_port, or 3500.",
)
@click.option(
    "--grpc-port",
    type=click.IntRange(0, 65535),
    help="gRPC port; 0 picks a free one. Default: [gateway] grpc_port, or 50001.",
)
@click.option(
    "--app-id",
    callback=_validate_setting,
    help="Dapr app id, used as a key prefix. Default: [gateway] app_id, or none.",
)
@click.option(
    "--resources-path",
    type=click.Path(file_okay=False),
    help="Directory of Dapr component files that define additional stores.",
)
@click.option("--allow-shutdown", is_flag=True, help="Allow a request to /v1.0/shutdown to stop the gateway.")
def gateway(config: Path | None, data_dir: Path | None, allow_shutdown: bool, **overrides: str | int | None) -> None:
    """Serve Dapr's state API, HTTP and gRPC, from a cluster.

    Programs in any language use the cluster through it: with Dapr's SDKs, which need no sidecar then, or with plain
    HTTP requests (http://127.0.0.1:3500/docs shows them).  Its stores are those of [stores.*] and
    of the component files.  http://127.0.0.1:3500/ is a live page of the cluster.
    If DAPR_API_TOKEN or DAPR_API_TOKEN_FILE is set, callers must send that token as the header dapr-api-token.
    """
    from kvnode.server.fd_limits import gateway_connections

    _require_extra()
    loaded = configuration.load(target.find_config(config, data_dir))
    table = replace(loaded.gateway, **specified(**overrides))
    table = replace(table, connections_max=gateway_connections(table.connections_max, len(loaded.nodes)))
    _use_gateway_credentials(loaded)
    loaded = replace(loaded, gateway=table)
    settings = _settings(loaded, allow_shutdown=allow_shutdown)

    import uvloop

    from kvnode.cli.dashboard import DashboardBackend
    from kvnode.dapr.gateway import run

    logs.log_version(f"gateway of cluster {loaded.cluster_name}, with nodes at {', '.join(settings.seeds)}")
    uvloop.run(run(settings, DashboardBackend(loaded) if table.live_pages_max else None))


def _use_gateway_credentials(config: Config) -> None:
    """On one machine it may start before the first node has made the certificates: then it makes them itself."""
    config.check_gateway_user()
    needs_pair = config.security.clients == "users" and not any(name in os.environ for name in VARIABLES[1:])
    if needs_pair and config.is_local and not all(path.exists() for path in config.pair(config.gateway.user)):
        from kvnode.security import certificates

        certificates.make(config, certificates.CA_DAYS)
    target.use_credentials(config, config.gateway.user)


def _settings(config: Config, *, allow_shutdown: bool) -> GatewaySettings:
    from kvnode.dapr.settings import Bounds, GatewaySettings

    table = config.gateway
    return GatewaySettings(
        seeds=tuple(node.address for node in config.nodes),
        cluster=config.cluster_name,
        stores=load_stores(config, table),
        app_id=table.app_id,
        host=table.host,
        http_port=table.http_port,
        grpc_port=table.grpc_port,
        is_local=configuration.is_loopback(table.host),
        allowed_hosts=table.allowed_hosts,
        token=table.token(),
        tls=_ensure_certificate(config) if table.has_tls else None,
        allow_shutdown=allow_shutdown,
        bounds=msgspec.convert(table, Bounds, from_attributes=True),
    )


def _ensure_certificate(config: Config) -> tuple[Path, Path]:
    """Return its certificate and key, which on a cluster of one machine are made unasked, as those of nodes are."""
    if config.is_local and not config.gateway_pair[0].exists():
        from kvnode.security import certificates

        certificates.make(config, certificates.CA_DAYS)
    return config.gateway_pair


def load_stores(config: Config, table: GatewayConfig) -> dict[str, DaprStore]:
    """Return every store under its Dapr name: those of the cluster file, and over them those of component files."""
    from kvnode.dapr import component_files
    from kvnode.dapr.settings import DaprStore

    prefix = component_files.key_prefix("appid", "", table.app_id, "")
    stores = {name: DaprStore(name, name, prefix) for name in config.stores}
    if table.resources_path:
        stores |= component_files.load(Path(table.resources_path), table.app_id)
    return stores


@command(short_help="Serve as a pluggable state store for Dapr sidecars.")
@click.option(
    "--socket",
    type=click.Path(path_type=Path, dir_okay=False),
    help="Unix socket for sidecars. Default: kvnode.sock in DAPR_COMPONENTS_SOCKETS_FOLDER or"
    " /tmp/dapr-components-sockets. The file name sets the component type: kvnode.sock is state.kvnode.",
)
@click.option(
    "--memory",
    type=click.Path(path_type=Path, file_okay=False),
    help="Directory for saving the settings that sidecars send. Default: component in the cluster's data directory.",
)
@config_option
@data_dir_option
def component(socket: Path | None, memory: Path | None, config: Path | None, data_dir: Path | None) -> None:
    """Let a Dapr sidecar use a cluster as its state store: a pluggable component at a Unix socket.

    Start it before the sidecar, which looks for sockets once.  A component file for the sidecar says
    `spec.type: state.kvnode`; its metadata may have store, consistency and ttlInSeconds.
    """
    _require_extra()
    loaded = configuration.load(target.find_config(config, data_dir))

    _use_gateway_credentials(loaded)

    import uvloop

    from kvnode.dapr.component.service import run
    from kvnode.dapr.settings import ComponentSettings

    settings = ComponentSettings(
        seeds=tuple(node.address for node in loaded.nodes),
        cluster=loaded.cluster_name,
        directory=memory or loaded.data_dir / "component",
        socket=socket,
    )
    logs.log_version(f"component of cluster {loaded.cluster_name}, with nodes at {', '.join(settings.seeds)}")
    uvloop.run(run(settings))


COMMANDS = (gateway, component)
