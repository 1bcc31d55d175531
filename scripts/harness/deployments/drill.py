#!/usr/bin/env python3
"""Follow the deployment guides on a real Docker engine and a real Kubernetes, under a light load.

It runs the given STEPS, or all of them. It uses only the engine and the context that you name, in Compose projects and
namespaces of its own, which it deletes. A step is skipped if an option or hook that it needs is missing.
docs/development/testing.md#run-the-drill describes what it needs, and the hooks.

The exit code is 1 if a step has failed, and otherwise 77 if one was skipped.
"""

from __future__ import annotations

import os
import secrets
import shutil
import signal
import sys
import tempfile
import time
import traceback
from collections.abc import Callable, Iterator
from contextlib import ExitStack, chdir, contextmanager
from pathlib import Path
from typing import Any, Literal, NamedTuple

import click

sys.path.append(str(Path(__file__).resolve().parents[3]))  # `scripts` is imported from the clone; it is not installed

from scripts.harness.deployments import chart_steps, compose_steps, manifest_steps
from scripts.harness.deployments.commands import OLD_COMMIT, attempt
from scripts.harness.deployments.release import Release, kubectl


class Step(NamedTuple):
    """A function that takes the `place` in which it runs, and then the options and hooks that `arguments` names."""

    function: Callable[..., None]
    place: Literal["project", "namespace", "release"] = "release"
    arguments: tuple[str, ...] = ()

    def needs(self) -> set[str]:
        """Return the options and hooks without which the step is skipped."""
        return {*self.arguments, *(["--docker-host"] if self.place == "project" else ["--context", "--image"])}


STEPS = {
    "compose": Step(compose_steps.compose, "project"),
    "compose-upgrade": Step(compose_steps.compose_upgrade, "project"),
    "unit": Step(compose_steps.unit, "project"),
    "install": Step(chart_steps.install),
    "stores": Step(chart_steps.stores),
    "rollback": Step(chart_steps.rollback),
    "gateway": Step(chart_steps.gateway),
    "restart": Step(chart_steps.restart),
    "authority": Step(chart_steps.authority),
    "volume": Step(chart_steps.volume),
    "scale": Step(chart_steps.scale),
    "zone": Step(chart_steps.zone, arguments=("the hook power-off", "the hook power-on")),
    "drain": Step(chart_steps.drain, arguments=("the hook drain",)),
    "reinstall": Step(chart_steps.reinstall),
    "follower": Step(chart_steps.follower),
    "backup": Step(chart_steps.backup, arguments=("--shared-class",)),
    "upgrade": Step(chart_steps.upgrade, "namespace", ("--image", "--old-image")),
    "manifests": Step(manifest_steps.manifests, "namespace", ("--image",)),
}


class Places(ExitStack):
    """Creates the places in which the steps run. Consecutive steps share a release, until `close` removes it."""

    def __init__(self, scratch: Path, image: str) -> None:
        super().__init__()
        self._scratch, self._image = scratch, image
        self._release: Release | None = None

    def enter(self, step: Step) -> Release | str:
        """Return a running release, or the name of an empty project or namespace."""
        if step.place == "release" and self._release:
            return self._release
        self.close()
        name = f"kvnode-drill-{secrets.token_hex(4)}"
        (self._scratch / name).mkdir()
        self.enter_context(chdir(self._scratch / name))
        if step.place != "project":
            self.enter_context(_namespace(name))
        if step.place != "release":
            return name
        self._release = Release(name, self._image)
        self._release.install()
        self._release.start_application()
        return self._release

    def close(self) -> None:
        """Remove the current place."""
        self._release = None
        super().close()


@contextmanager
def _namespace(name: str) -> Iterator[None]:
    kubectl("config", "set-context", "--current", f"--namespace={name}")
    kubectl("create", "namespace", name)
    try:
        kubectl("label", "namespace", name, "pod-security.kubernetes.io/enforce=restricted")
        yield
    finally:
        Path("events.log").write_text(attempt("kubectl", "get", "pods,events", "--output=wide").stdout)
        for pod in attempt("kubectl", "get", "pods", "--output=name").stdout.split():
            Path(f"{Path(pod).name}.log").write_text(attempt("kubectl", "logs", pod, "--all-containers").stdout)
        kubectl("delete", "namespace", name, "--wait=false")


def _confine(kubeconfig: Path, context: str | None, docker_host: str | None) -> None:
    """Leave the commands no way to another cluster or engine. The scripts of the guide take no option for that."""
    if context:
        kubeconfig.write_text(kubectl("config", "view", "--minify", "--flatten", f"--context={context}"))
    for name in list(os.environ):
        if name.startswith(("HELM_", "COMPOSE_", "DOCKER_CONTEXT", "KVNODE_")) and name != "KVNODE_COMPILE":
            del os.environ[name]
    os.environ["KUBECONFIG"] = str(kubeconfig)
    os.environ["PATH"] = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    if docker_host:
        os.environ["DOCKER_HOST"] = docker_host
        os.environ["BUILDX_BUILDER"] = "default"  # the selected builder may run on another engine


def _run_step(name: str, given: dict[str, Any], places: Places) -> str:
    """Run a step if it can run, and print and return its outcome."""
    step, began_s = STEPS[name], time.monotonic()
    if missing := sorted(step.needs() - given.keys()):
        click.echo(f"skipped: the drill's step {name} needs {', '.join(missing)}")
        return "skipped"
    click.secho(name, bold=True)
    outcome = "passed"
    try:
        step.function(places.enter(step), *(given[argument] for argument in step.arguments))
    except Exception as error:
        click.echo(error.message if isinstance(error, click.ClickException) else traceback.format_exc())
        click.echo(f"The logs are in {Path.cwd()}.")
        places.close()  # the release may be broken, so the next step gets a new one
        outcome = "failed"
    click.echo(f"{outcome}: {name}, in {time.monotonic() - began_s:.0f} s")
    return outcome


@click.command(help=__doc__, epilog=f"Steps: {', '.join(STEPS)}.", context_settings={"auto_envvar_prefix": "DRILL"})
@click.argument("steps", nargs=-1, type=click.Choice(list(STEPS)), metavar="[STEPS]...")
@click.option("--context", help="The context of a test cluster with machines in three zones.")
@click.option("--image", help="An image of this clone that those machines have or can pull.")
@click.option("--old-image", help=f"The same for the previous release, commit {OLD_COMMIT[:8]}.")
@click.option("--shared-class", help="A storage class with the access mode ReadWriteMany.")
@click.option("--docker-host", help="The socket of a Docker engine on this machine, as a unix:// URL.")
@click.option(
    "--hooks",
    type=click.Path(exists=True, file_okay=False, resolve_path=True, path_type=Path),
    help="A directory with the programs drain, power-off and power-on.",
)
def main(steps: tuple[str, ...], hooks: Path | None, **options: str | None) -> None:
    """Run the steps."""
    given: dict[str, Any] = {f"--{name.replace('_', '-')}": value for name, value in options.items() if value}
    if hooks:
        given |= {f"the hook {hook.name}": hook for hook in hooks.iterdir()}
    if options["context"] and not (shutil.which("kubectl") and shutil.which("helm")):
        raise click.UsageError("--context needs kubectl and Helm; put both on the PATH")
    # The kubeconfig has the caller's credentials, so it is not kept with the logs.
    with tempfile.TemporaryDirectory() as private:
        _confine(Path(private, "kubeconfig"), options["context"], options["docker_host"])
        scratch = Path(tempfile.mkdtemp(prefix="kvnode-drill."))
        with Places(scratch, given.get("--image", "")) as places:
            outcomes = [_run_step(name, given, places) for name in STEPS if name in (steps or STEPS)]
    click.echo(", ".join(f"{outcomes.count(each)} {each}" for each in ("passed", "failed", "skipped")))
    if "failed" in outcomes:
        sys.exit(1)
    shutil.rmtree(scratch)
    sys.exit(77 if "skipped" in outcomes else 0)


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # an interrupted drill also powers its machines on again
    main()
