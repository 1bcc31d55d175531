"""The data model: timestamps, ballots, versions, records, operations and CRDTs."""
