"""Simulates affinity agents whose backends fail, flap, are drained or are removed. See README.md."""
