"""Built-in cluster monitoring: what is wrong, since when, and what happened before.

monitor          collects metrics, runs health checks and reports to the peers, once a second
health_checks    finds the alerts of the cluster and builds the health summary
alert_catalog    the severity and the texts of every kind of alert
event_log        the events of all nodes, and their file
incidents        groups events into incidents with a start and an end
stats            collects a node's metrics, including write latency
stats_history    one day of metrics for all nodes, and their file
health_reports   the health reports that nodes exchange
top_talkers      the busiest backends, services and clients
anomalies        backends, services and clients whose flow counts differ from the previous hour
backends         the status of the application's backends, from the modules below
backend_feed     keeps the index in step with the state machine
backend_index    the listings and status records, by service and backend
backend_status   derives a backend's state and health, and who has not confirmed a drain
backend_verdicts decides which verdicts the leader writes
backend_events   turns the changes of the backends' states into events
backend_deadlines decides which drains the leader turns into `disabled`
silent_services  finds the services whose balancers have all fallen silent
failover_cache   shares one failover check among the callers that poll
constants        the limits and intervals of this package
"""

from rocinante.server.monitoring.monitor import ClusterMonitor

__all__ = ["ClusterMonitor"]
