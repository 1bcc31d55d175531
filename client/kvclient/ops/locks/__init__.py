"""Keys that the client renews in the background: locks, their queues and heartbeats. Start with `lock`."""
