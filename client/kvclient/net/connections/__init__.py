"""The connections to one node, their requests and their health. Start with `connection`."""
