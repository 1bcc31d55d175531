"""The commands that start and stop nodes: `node` runs one, and `up` and `down` manage a cluster on this machine.

Each imports its dependencies only when it runs, which keeps the process of a node small.
"""

from __future__ import annotations

import asyncio
import logging
import os
import signal
import sys
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

import click

from kvclient import ConfigError
from kvnode.local import statefile
from kvnode.tools.admin import output, target
from kvnode.tools.cli.base import command
from kvnode.tools.cli.init import NodeCount, replication_options
from kvnode.tools.cli.options import config_option, data_dir_option, expand_home

if TYPE_CHECKING:
    from kvnode.config import Config
    from kvnode.local.overrides import Overrides
    from kvnode.local.replication import Replication
    from kvnode.local.supervisor import Supervisor
    from kvnode.tools.admin.start_report import StartReport
_FAILED = 1

accept_data_loss_option = click.option(
    "--accept-data-loss",
    is_flag=True,
    help='Start even though a store with durability "os" may have lost acknowledged writes when the machine rebooted.'
    " The node logs what may be lost.",
)
restore_option = click.option(
    "--restore",
    "backup",
    metavar="FILE",
    help="Build new data directories from this backup (- for stdin) before the first start. All nodes of the cluster"
    " need the same backup. Once the restored data has been in use, the option is ignored and FILE is not read.",
)


def _restore(config: Config, names: list[str], backup: str) -> None:
    from kvnode.tools.bulk.restore import restore_directories

    restore_directories.restore(config, names, backup)


@command(short_help="Run one node in the foreground.")
@click.argument("node_id", metavar="ID")
@click.option("--config", type=click.Path(path_type=Path), default=Path("cluster.toml"), help="The cluster file.")
@accept_data_loss_option
@restore_option
@click.option(
    "--reload-on-change",
    is_flag=True,
    help="Reload users and store settings whenever the cluster file changes, as on SIGHUP. Replace the file in one"
    " step, as Kubernetes does, because a partly written one can be valid too.",
)
def node(node_id: str, config: Path, accept_data_loss: bool, backup: str | None, reload_on_change: bool) -> None:
    """Run one node in the foreground until SIGTERM or Ctrl-C.

    Use this command in an init system or a container. The node logs to stderr. It prints a line to stdout when it
    starts serving, or when it is waiting to be admitted by `kvnode join` or `kvnode replace`.
    """
    from kvnode import config as configuration

    # Defer SIGHUP (reload) until the node has started; otherwise it would kill the process.
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGHUP])
    file = configuration.CachedFile(config)
    loaded = file.load()
    loaded.node(node_id)
    if backup is not None:
        _restore(loaded, [node_id], backup)

    import uvloop

    from kvnode.server.process.process import run

    uvloop.run(run(loaded, node_id, file.load, accept_data_loss=accept_data_loss, reload_on_change=reload_on_change))


@command(short_help="Start a cluster on this machine.")
@click.option(
    "--nodes",
    type=NodeCount(),
    metavar="N|auto",
    help="Number of nodes; auto means one per core, and at least 3. Default: as configured, or 3.",
)
@replication_options
@click.option(
    "--store",
    "stores",
    metavar="NAME",
    multiple=True,
    help="Also declare this store, so that the gateway serves it; may be repeated.",
)
@click.option("--config", type=click.Path(path_type=Path), help="The cluster file to start. Default: see above.")
@click.option(
    "--data-dir",
    type=click.Path(path_type=Path, file_okay=False),
    callback=expand_home,
    help="Directory for data, logs and the last-used configuration. Default: from the cluster file.",
)
@click.option(
    "-d",
    "--detach",
    is_flag=True,
    help="Run in the background; stop with `kvnode down`. Returns once all nodes are serving.",
)
@click.option("--no-gateway", is_flag=True, help="Do not start the Dapr-compatible API (HTTP on 3500, gRPC on 50001).")
@click.option("--proxied", is_flag=True, help="Connect the nodes through proxies, as `kvnode partition` requires.")
@click.option(
    "--hold-repair",
    is_flag=True,
    help="For experiments: leave replicas that miss writes stale until a read or `kvnode repair` repairs them.",
)
@click.option("--owner", type=int, default=0, hidden=True, help="Stop when this parent process exits.")
@accept_data_loss_option
@restore_option
def up(
    nodes: int | None,
    replication: Replication,
    stores: tuple[str, ...],
    config: Path | None,
    data_dir: Path | None,
    detach: bool,
    no_gateway: bool,
    proxied: bool,
    hold_repair: bool,
    owner: int,
    accept_data_loss: bool,
    backup: str | None,
) -> None:
    """Start and supervise a cluster on this machine, with one process per node and one for the gateway.

    Ctrl-C drains and stops the cluster. A node that dies is reported and stays down until `kvnode restart`.

    The gateway serves Dapr's state, lock and configuration APIs: HTTP on port 3500 and gRPC on port 50001 (see
    [gateway] in the cluster file). If the cluster has users, the gateway starts only with a token in DAPR_API_TOKEN or
    DAPR_API_TOKEN_FILE.

    The configuration is the first of these that exists: --config, the configuration that --data-dir was last started
    with, ./cluster.toml, or three nodes on ports 7401 to 7403 with their data in ./.kvnode. --accept-data-loss applies
    only to this start; `kvnode restart` never passes it on.

    --nodes, --replicas, -w and -r take precedence over the file, but a store keeps a value that differs from the
    default store's. Once a cluster has data, `kvnode apply` changes its nodes and replicas. Until then, a file that
    differs in those does not change W and R either.

    -w, -r and --store last until the next `kvnode up` or `apply` reads your cluster file. Without such a file, the
    cluster keeps them.
    """
    from kvnode.local import missing_engine, plan
    from kvnode.local import supervisor as supervision
    from kvnode.local.network import Network
    from kvnode.tools.admin import start_report

    planned = plan.make(config, data_dir, nodes, replication, stores)
    missing_engine.check(planned, plan.find_source(config, data_dir))
    if nodes == plan.AUTO and len(planned.nodes) < (cores := plan.cores()):
        output.notice(
            f"{planned.data_dir} was created with {len(planned.nodes)} nodes and keeps that size, although there are"
            f" {cores} cores; add a node with `kvnode join NODE`"
        )
    report = start_report.StartReport(planned, config, data_dir, is_restored=backup is not None)
    if not no_gateway and (why_not := planned.missing_api_token()):
        no_gateway = True
        report.add_warning(f"the gateway was not started: {why_not}")
    if backup is not None:
        plan.prepare(planned, with_gateway=not no_gateway)  # a port in use is reported before the long build
        _restore(planned, [each.id for each in planned.nodes], backup)
    start_options = ["--accept-data-loss"] if accept_data_loss else []
    if accept_data_loss:
        log = planned.data_dir / statefile.LOGS
        output.notice(f"nodes that may have lost acknowledged writes list them in their logs in {log}")
    if hold_repair:
        from kvnode.server.process.process import HOLD_REPAIR_VARIABLE

        os.environ[HOLD_REPAIR_VARIABLE] = "1"  # every node inherits it, also one that restarts or joins
    source = plan.find_source(config, data_dir)
    if detach:
        extra_options = [*start_options, *(["--proxied"] if proxied else []), *(["--no-gateway"] if no_gateway else [])]
        extra_options += [f"--store={name}" for name in stores]
        if not _up_detached(planned, source, nodes, [*replication.options(), *extra_options], report):
            sys.exit(_FAILED)
        return
    network = Network(planned) if proxied else None
    user_file = plan.origin(config)
    resized = planned if nodes is not None else None
    supervisor = supervision.Supervisor(
        planned,
        _log_warning,
        start_options=start_options,
        network=network,
        with_gateway=not no_gateway,
        origin="" if owner else str(user_file),
        overrides=_overrides(user_file, source, resized, replication, stores),
    )
    code = asyncio.run(supervisor.run(partial(_announce, report, is_owned=bool(owner)), owner))
    if code == 0:
        output.try_echo("stopped")
    sys.exit(code)


def _overrides(
    file: Path, source: Path | None, resized: Config | None, replication: Replication, stores: tuple[str, ...]
) -> Overrides:
    """Return the requests that take precedence over the user's `file`, for a cluster that starts from `source`."""
    from kvnode import config as configuration
    from kvnode.local import overrides, saved_config

    found = overrides.NO_OVERRIDES
    with suppress(ConfigError):
        if file.is_file():
            found = overrides.of_options(configuration.load(file), resized, replication, stores)
    if source and saved_config.is_saved_copy(source) and (earlier := statefile.load(source.parent)):
        return found.on_top_of(earlier.overrides)
    return found


def _log_warning(message: str) -> None:
    # Join the lines, because the message may include a node's log tail.
    logging.getLogger("kvnode").warning("%s", output.advised(" ".join(message.split())))


async def _announce(report: StartReport, supervisor: Supervisor, *, is_owned: bool) -> None:
    # The output of a program's cluster is not shown, and the program's tests may count the nodes' connections.
    if await report.print(supervisor.stats(), _log_warning, with_settings=not is_owned):
        output.try_echo("press Ctrl-C to stop")


def _print_warning(message: str) -> None:
    first, *log = message.split("\n")
    output.notice(first)
    for line in log:
        output.echo(line, err=True)


def _up_detached(
    planned: Config, config: Path | None, nodes: int | None, extra_options: list[str], report: StartReport
) -> bool:
    """Start the cluster in the background, and return whether all its processes are serving."""
    from kvnode.local import daemon
    from kvnode.tools.admin.budget_notices import warn_about_budgets

    directory = planned.data_dir
    options = ["--data-dir", str(directory)]
    options += ["--config", str(config.absolute())] if config else []
    options += ["--nodes", str(len(planned.nodes))] if nodes is not None else []
    reply = daemon.start(planned, options + extra_options)
    if asyncio.run(report.print(reply, _print_warning)):
        output.try_echo(f"stop it with {statefile.down_command(report.directory)}")
        warn_about_budgets(directory)
    return all(child.state == "serving" for child in statefile.parse_children(reply))


@command(short_help="Stop a local cluster.")
@config_option
@data_dir_option
def down(config: Path | None, data_dir: Path | None) -> None:
    """Drain and stop a cluster that was started with `kvnode up`."""
    from kvnode.local import daemon
    from kvnode.tools.admin import pending_edits

    pending_edits.note_other_data_dir(config, data_dir, only_if_edited=True)
    directory = target.find_directory_to_stop(config, data_dir)
    for message in daemon.stop(directory):
        output.notice(message)
    output.try_echo(f"stopped the cluster in {directory}")


COMMANDS = (node, up, down)
