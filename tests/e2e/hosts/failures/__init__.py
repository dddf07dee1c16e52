"""Failure injection: each state-changing task of a playbook fails once, and the cluster must keep serving."""
