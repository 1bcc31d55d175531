"""Long polls that follow the changes of a key (`watch`) or of a prefix (`watch_prefix`)."""
