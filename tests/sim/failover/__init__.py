"""A black-box simulation of the loss and return of a datacenter; see README.md."""
