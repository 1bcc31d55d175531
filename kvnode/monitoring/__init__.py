"""What a node tells monitoring systems over HTTP: its metrics, and whether it is alive and ready."""
