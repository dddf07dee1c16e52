"""Simulates real flow affinities in front of the sites of the failover simulation (README.md)."""
