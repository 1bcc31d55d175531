"""Read-modify-write calls on one key: `update`, `pop`, `add` and the write of `get_or_compute`."""
