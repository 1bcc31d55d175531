#!/usr/bin/env python3
"""Build the documentation site with Sphinx. Any warning, such as one about a dead link, fails the build.

The site consists of static files, and loads nothing from other hosts. Building it needs the packages of
.ci/requirements.lock, and npm for one download of Mermaid. Its settings are in scripts/generators/website/conf.py.
"""

from __future__ import annotations

import argparse
import hashlib
import shutil
import subprocess
import sys
import tarfile
from importlib.util import find_spec
from pathlib import Path
from tempfile import TemporaryDirectory

ROOT = Path(__file__).resolve().parents[3]
BUILD = ROOT / "build"
SITE = BUILD / "site"
MERMAID_VERSION = "13.0.0"
MERMAID_SHA256 = "b53f1c4cf2da9c6c17fc1f09c47e5468a53df95b946bf971de53fcd675e0400f"
"""The hash of the archive that `npm pack` downloads."""
START_PAGE = '<!doctype html><meta http-equiv="refresh" content="0; url=docs/README.html"><title>kvnode</title>\n'


def fetch_mermaid() -> Path:
    """Return the archive of Mermaid's npm package, after downloading it if necessary."""
    archive = BUILD / f"mermaid-{MERMAID_VERSION}.tgz"
    if not archive.exists():
        if not shutil.which("npm"):
            sys.exit("npm is not on the PATH, and is needed to download Mermaid: install Node.js")
        BUILD.mkdir(exist_ok=True)
        command = ["npm", "pack", "--loglevel=error", f"mermaid@{MERMAID_VERSION}"]
        if subprocess.run(command, cwd=BUILD, stdout=subprocess.DEVNULL, check=False).returncode:
            sys.exit("npm could not download Mermaid: see its message above")
    if hashlib.sha256(archive.read_bytes()).hexdigest() != MERMAID_SHA256:
        sys.exit(f"{archive} does not have the expected SHA-256: delete it, and build again")
    return archive


def main() -> None:
    """Build the site from scratch, because the navigation on every page depends on the other pages."""
    argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter).parse_args()
    if missing := [name for name in ("sphinx", "myst_parser", "furo") if find_spec(name) is None]:
        sys.exit(f"{missing[0]} is not installed: run `{sys.executable} -m pip install -r .ci/requirements.lock`")
    archive = fetch_mermaid()
    shutil.rmtree(SITE, ignore_errors=True)
    with TemporaryDirectory() as doctrees:
        options = [
            "--quiet",
            "--fail-on-warning",
            "--doctree-dir",
            doctrees,
            "--conf-dir",
            str(ROOT / "scripts/generators/website"),
        ]
        if subprocess.run([sys.executable, "-m", "sphinx", *options, ROOT, SITE], check=False).returncode:
            sys.exit("the site has errors: see the messages above")
    with tarfile.open(archive) as package:
        for member, name in (("dist/mermaid.min.js", "mermaid.min.js"), ("LICENSE", "mermaid.LICENSE.txt")):
            source = package.extractfile(f"package/{member}")
            assert source is not None
            (SITE / "_static" / name).write_bytes(source.read())
    (SITE / "index.html").write_text(START_PAGE)
    print(f"open {(SITE / 'index.html').as_uri()}")


if __name__ == "__main__":
    main()
