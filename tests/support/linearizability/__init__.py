"""A linearizability checker and its tests."""
