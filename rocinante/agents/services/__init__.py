"""Runs the services of a file, for the affinity agent and the kernel balancers. `backends/` has the rules.

service_file         reloads the file
service_runtime      creates and closes the services
config               loads the services from a YAML file
config_layer4        the settings of TCP and UDP services
config_hints         explains the backends and protocols that it rejects
session_store        a service's affinity, and its replacement after a reload
saved_state          the copy of the sessions in the state directory
backend_monitor      keeps the pool current, with the next four modules
discovery            resolves the host names in the file
listings             publishes this host's backends, and finds those of other hosts
checker              decides when to check a backend
shared_status        exchanges states, votes and verdicts with the cluster
health_check         one check, with the next two modules
backend_tls          follows the CA file, and explains failed handshakes
check_http2          the messages of an HTTP/2 or gRPC check
session_counts       supplies the load of each backend
leases               what a proxy may route without the agent
cookie_scopes        where the application sets its cookie
"""

__all__: list[str] = []
