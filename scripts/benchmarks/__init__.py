"""Benchmarks of single features, and the parts that the benchmark scripts share."""
