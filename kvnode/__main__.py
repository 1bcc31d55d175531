"""Entry point for `python -m kvnode`, which is equivalent to the `kvnode` command."""

from kvnode.tools.cli import main

if __name__ == "__main__":
    main()
