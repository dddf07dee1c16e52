"""The fleet benchmark: many load balancers on their own connections, whose flows arrive one at a time."""
