"""Strong operations: Paxos rounds, linearizable reads, commit notifications and recovery."""
