"""Everything that runs in a node, apart from the pure protocol logic in `kvnode.core`.

A request arrives through `net`, is carried out by `coordinator`, and reaches `storage` through `replica`. `cluster` is
the node's view of the other nodes, `repair` and `rebalance` work in the background, and `security` and `monitoring`
guard and observe the node. `node` connects these components, and `process` runs the result as a process.
`stopped` reads the directory of a node that is not running, and `migration` knows those of earlier releases.

Code that works on a cluster from outside belongs in `kvnode.tools`.
"""
