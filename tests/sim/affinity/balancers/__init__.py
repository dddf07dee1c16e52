"""Simulates every kind of balancer, with several services and a changing fleet."""
