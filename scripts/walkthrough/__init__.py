"""The guided tour that `scripts/demo` runs."""
