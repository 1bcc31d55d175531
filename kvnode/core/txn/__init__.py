"""Two-phase commit across keys: the state machines of the coordinator and of the participants."""
