"""One node, assembled from the components of `kvnode.server`.

`node` builds the components and routes messages to them, `lifecycle` starts and stops them, `handshakes` accepts or
refuses links, `status` collects the fields of STATUS, and `background` drives the background tasks. Only code that
connects several components belongs here. It takes time, sockets and disks from its caller, so that the simulator can
run it unchanged.
"""
