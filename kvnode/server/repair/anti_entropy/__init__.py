"""Anti-entropy: replicas compare Merkle trees and exchange the keys that differ."""
