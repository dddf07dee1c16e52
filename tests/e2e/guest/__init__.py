"""Tests that need a stock kernel, with IPVS and flowtables. `make ipvs` runs them in a QEMU guest."""
