"""The commands `kvnode gateway` and `kvnode component`, which serve Dapr's APIs from a cluster.

They build the settings for `kvnode.dapr` from the cluster file, options, environment variables and Dapr component
files. Options override the cluster file.
"""

from __future__ import annotations

import logging
import os
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

import click
import msgspec

from kvclient import ConfigError
from kvclient.net.addressing.credentials import VARIABLES
from kvnode import config as configuration
from kvnode.config import schema
from kvnode.config.tables import TOKEN_VARIABLE
from kvnode.tools.admin import target
from kvnode.tools.cli.base import command
from kvnode.tools.cli.options import config_option, data_dir_option, specified
from kvnode.util import logs

if TYPE_CHECKING:
    from kvnode.config import Config, GatewayConfig
    from kvnode.dapr.settings import DaprStore, GatewaySettings
    from kvnode.util.accounts import AccountCheck


def _validate_setting(context: click.Context, parameter: click.Parameter, text: str | None) -> str | None:
    """Validate an option by the rules for the corresponding [gateway] setting in the cluster file."""
    if text is not None:
        schema.read_table(configuration.GatewayConfig, {str(parameter.name): text}, "the option")
    return text


@command(short_help="Serve Dapr's state, lock and configuration APIs.")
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
@click.option("--ignore-shutdown", is_flag=True, hidden=True)
def gateway(
    config: Path | None,
    data_dir: Path | None,
    allow_shutdown: bool,
    ignore_shutdown: bool,
    **overrides: str | int | None,
) -> None:
    """Serve Dapr's state, lock and configuration APIs over HTTP and gRPC, backed by a cluster.

    Programs in any language can use the cluster through the gateway, either with a Dapr SDK (no sidecar is needed) or
    with plain HTTP requests (see http://127.0.0.1:3500/docs). It serves the stores defined in [stores.*] and in the
    component files, and those that are added to the running cluster. A live page of the cluster is at http://127.0.0.1:3500/.

    If DAPR_API_TOKEN or DAPR_API_TOKEN_FILE is set, callers must send that token in the dapr-api-token header. A
    cluster with users requires a token, and so does an address that other machines can reach. Without a token, the
    gateway of a cluster with clients = "local" serves only its own account and root.
    """
    from kvnode.server.process.fd_limits import gateway_connections

    loaded = target.load_config(config, data_dir)
    if why_not := loaded.missing_api_token():
        raise ConfigError(why_not)
    table = replace(loaded.gateway, **specified(**overrides))
    table = replace(table, connections_max=gateway_connections(table.connections_max, len(loaded.nodes)))
    _use_gateway_credentials(loaded)
    loaded = replace(loaded, gateway=table)
    settings = replace(_settings(loaded, allow_shutdown=allow_shutdown), ignore_shutdown=ignore_shutdown)

    import uvloop

    from kvnode.dapr.gateway import run
    from kvnode.server.process.memory_limit import tune_allocator
    from kvnode.tools.cli.dashboard import DashboardBackend

    tune_allocator()  # by default, glibc would return and fault in the buffers of large values for each request
    logs.log_version(f"gateway of cluster {loaded.cluster_name}, with nodes at {', '.join(settings.seeds)}")
    uvloop.run(run(settings, DashboardBackend(loaded) if table.live_pages_max else None))


def _use_gateway_credentials(config: Config) -> None:
    """Make this process authenticate as the gateway's user.

    In a local cluster the gateway may start before the first node has created the certificates, so it creates them if
    they are missing.
    """
    config.check_gateway_user()
    needs_pair = config.security.clients == "users" and not any(name in os.environ for name in VARIABLES[1:])
    if needs_pair and config.is_local and not all(path.exists() for path in config.pair(config.gateway.user)):
        from kvnode.server.security import certificates

        certificates.make(config, certificates.CA_DAYS)
    target.use_credentials(config, config.gateway.user)


def _settings(config: Config, *, allow_shutdown: bool) -> GatewaySettings:
    from kvnode.dapr.settings import Bounds, GatewaySettings

    table = config.gateway
    token = table.token()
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
        token=token,
        accounts=_account_check() if config.security.clients == "local" and not token else None,
        tls=_ensure_certificate(config) if table.has_tls else None,
        allow_shutdown=allow_shutdown,
        bounds=msgspec.convert(table, Bounds, from_attributes=True),
    )


def _account_check() -> AccountCheck | None:
    """Return the check that keeps other accounts from reaching the nodes through the gateway (S17)."""
    from kvnode.util.accounts import CANNOT_TELL, AccountCheck

    remedy = f"start the gateway with a token in {TOKEN_VARIABLE}, and send that token as dapr-api-token"
    if (accounts := AccountCheck.for_this_system(remedy)) is None:
        logging.getLogger("kvnode").warning("%s", CANNOT_TELL)
    return accounts


def _ensure_certificate(config: Config) -> tuple[Path, Path]:
    """Return the gateway's certificate and key paths. In a local cluster, create the files if they are missing."""
    if config.is_local and not config.gateway_pair[0].exists():
        from kvnode.server.security import certificates

        certificates.make(config, certificates.CA_DAYS)
    return config.gateway_pair


def load_stores(config: Config, table: GatewayConfig) -> dict[str, DaprStore]:
    """Return all stores by Dapr name. Component files override stores of the same name in the cluster file."""
    from kvnode.dapr import component_files
    from kvnode.dapr.settings import DaprStore

    prefix = component_files.key_prefix("appid", name="", app_id=table.app_id, namespace="")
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
    """Serve a cluster as a pluggable Dapr state store component on a Unix socket.

    Start it before the sidecar, which scans for sockets only once. In the sidecar's component file, set `spec.type:
    state.kvnode`. The metadata may include store, consistency and ttlInSeconds.
    """
    loaded = target.load_config(config, data_dir)

    _use_gateway_credentials(loaded)

    import uvloop

    from kvnode.dapr.component.service import run
    from kvnode.dapr.settings import ComponentSettings
    from kvnode.server.process.memory_limit import tune_allocator

    tune_allocator()
    settings = ComponentSettings(
        seeds=tuple(node.address for node in loaded.nodes),
        cluster=loaded.cluster_name,
        directory=memory or loaded.data_dir / "component",
        socket=socket,
    )
    logs.log_version(f"component of cluster {loaded.cluster_name}, with nodes at {', '.join(settings.seeds)}")
    uvloop.run(run(settings))


COMMANDS = (gateway, component)
