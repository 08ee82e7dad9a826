"""Runs a test suite as a queue of parts that keeps all cores busy (tests/README.md).

`suites` lists the parts, `weights` has their recorded costs, and `scheduler` runs them. `results`
judges and stores their outcomes, under the keys of `inputs`. `search` tries fresh seeds.
`essential` selects the scenarios of `make test-system`.
"""
