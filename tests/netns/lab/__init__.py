"""`meshnet lab`, and the benchmarks that build their hosts with it."""
