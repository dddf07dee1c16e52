"""The answers that an operator wants at night: is anything wrong, since when, and what happened before?

monitor     once a second: measures the node, finds what is wrong, and tells the peers
concerns    finds everything that is wrong in the cluster, and sums it up in a headline
problems    all kinds of problems, each with its texts
event_log   the events of all nodes, and their file
incidents   problems with their beginning and their end, joined from events
figures     measures the node, and how long writes take
history     the figures of all nodes over a day, and their file
reports     the reports that nodes send each other
traffic     the busiest backends, services and clients
changes     those whose flows differ from the hour before
bounds      limits and intervals of this package
"""

from rocinante.server.monitoring.monitor import Monitor

__all__ = ["Monitor"]
