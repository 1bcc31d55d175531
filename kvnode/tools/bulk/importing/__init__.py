"""`kvnode import`: read entries from a file or from Redis, and write them to a store. Start with `importer`.

A file passes through `streams` (bytes to text) and `formats`, which chooses a reader: `tables`, `json_formats` or
`json_records`. `redis_source` supplies the same entries from a server. `read_ahead` parses them while `importer`
writes, `checkpoint` records how far the import has come, and `report` has its result.
"""
