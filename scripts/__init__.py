"""Scripts for trying, testing and measuring kvnode. They run from a clone and are not installed."""
