"""Fault injection tests: real clusters in network namespaces, a recorded client load, and invariants that are checked
after each fault."""
