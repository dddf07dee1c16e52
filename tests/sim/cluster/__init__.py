"""A deterministic simulator that runs real nodes with a virtual clock, a simulated network and simulated disks."""
