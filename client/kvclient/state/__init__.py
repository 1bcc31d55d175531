"""State that the client keeps between calls: observed versions, cached reads, held locks and incomplete writes."""
