"""Who causes load: the node's side of `kvnode top` (R264).

The request path increments each connection's `Meter`, and hands a few calls to `recorder`, which `calls` describes.
Every five seconds, `recorder` moves the counts into `history`. `report` answers `ListClients` from that.

`history` also gets the keys that the statistics sample, for `kvnode hot --since` (R296).
"""
