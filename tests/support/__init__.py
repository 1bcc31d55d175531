"""Test clusters, fixtures and pytest plugins that several folders share. tests/README.md lists them."""
