"""The purge: garbage collection that removes deleted and expired keys from all replicas, in batches (R35).

    `scheduler`   takes each key when it is due, and gives it to a batch or to an ordinary round
    `reminders`   decides which keys this node keeps in the index, and rebuilds that
    `due_index`   stores those keys in the order in which they are due
    `batches`     takes a batch through its steps
    `steps`       performs a step at a replica

`core.purge_plan` computes the times of a row, and `core.paxos.register` has the conditions of each step.
"""
