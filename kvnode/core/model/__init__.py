"""The data model: timestamps, ballots, versions, records, row keys, operations and CRDTs."""
