"""The rules of backend status (docs/internals/backend-status.md). Performs no I/O, and takes the time as an argument.

What the cluster stores:

    records              the operators' states and the balancers' reports
    readiness            the part of a report that states whether the balancer could take over
    votes, verdicts      how the observers agree on a failure

What a balancer decides:

    settings             a service, as its file describes it
    view                 the states and the verdict of one service
    pool                 the state machine of its backends, each a `backend_record`
    policy               which backends get new sessions, and which keep theirs
    balancing            spreads the clients without a key among them
    flow_planner         extends the policy to the flows of a kernel
    report               what the balancer reports and confirms
    connection_report    its connections, by the rules of `connection_counter`

What a node decides:

    index, status        what all balancers report about each backend
    hosts                the processes of each host, across all services
    return_addresses     those of a service's gateways
    due_queue            finds the reports that have aged, without a scan
    verdict_planner      the records that a leader writes
    upkeep               when a balancer or datacenter is no longer waited for
    evidence             what the balancers have confirmed, and still use
    drains, deadlines    when a backend is safe to stop, and when a drain ends regardless
    failover             who would take over, from the `failover_members` and the links that `failover_status` collects
    evacuation           moves the traffic of a host or datacenter, and verifies the move
"""

__all__: list[str] = []
