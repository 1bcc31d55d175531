"""Runs commands and reports claims for the checks of the deployments. A failure raises ClickException."""

from __future__ import annotations

import hashlib
import secrets
import subprocess
import time
from collections.abc import Callable
from pathlib import Path

import click

ROOT = Path(__file__).resolve().parents[3]
DEPLOY = ROOT / "scripts/deploy"
OLD_COMMIT, OLD_VERSION = "8f30c47680a38f3731fc968c5e6a33f1e7bc5c49", "0.13.0"
"""The previous release, from which the upgrades start. Nodes link with no older one (R137)."""
WAIT_S = 300
_COMMAND_S = 1800


def attempt(*command: str | Path, stdin: str = "") -> subprocess.CompletedProcess[str]:
    """Run a command that may fail."""
    return subprocess.run(command, input=stdin, capture_output=True, text=True, check=False, timeout=_COMMAND_S)


def run(*command: str | Path, stdin: str = "") -> str:
    """Run a command that must succeed, and return its stdout."""
    done = attempt(*command, stdin=stdin)
    if done.returncode:
        raise click.ClickException(f"{' '.join(map(str, command))} failed:\n{done.stdout}{done.stderr}")
    return done.stdout


def confirm(claim: str, holds: object, details: object = "") -> None:
    """Print `claim`, which must hold now."""
    if not holds:
        raise click.ClickException(f"check failed: {claim}\n{details}")
    click.echo(f"  {click.style('ok', fg='green')}  {claim}")


def confirm_refusal(claim: str, reason: str, *command: str | Path, stdin: str = "") -> None:
    """Run a command that must fail with `reason` in its stderr."""
    done = attempt(*command, stdin=stdin)
    confirm(claim, done.returncode and reason in done.stderr, done.stdout + done.stderr)


def expect(claim: str, holds: Callable[[], object]) -> None:
    """Print `claim` once it holds."""
    deadline_s = time.monotonic() + WAIT_S
    while not (held := holds()) and time.monotonic() < deadline_s:
        time.sleep(2)
    confirm(claim, held, f"It did not hold within {WAIT_S} s.")


def old_deploy() -> Path:
    """Unpack the previous release's scripts/deploy below the current directory, and return it."""
    run("git", "-C", ROOT, "archive", "--prefix=old/", f"--output={Path.cwd()}/old.tar", OLD_COMMIT, "scripts/deploy")
    run("tar", "-xf", "old.tar")
    return Path("old/scripts/deploy")


def new_token() -> tuple[str, str]:
    """Return a user's token, and its hash for the cluster file."""
    token = secrets.token_hex()
    return token, hashlib.sha256(token.encode()).hexdigest()
