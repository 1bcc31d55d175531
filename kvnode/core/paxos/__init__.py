"""Single-key consensus (CASPaxos): the acceptor's register, the proposer and quorum reads."""
