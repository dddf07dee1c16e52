"""The HAProxy agent, which shares stick tables among load balancers and preserves them even if all load balancers
restart.

    agent                   options and process lifecycle
    replicator              connects the sessions, the table replicas and the cluster
    protocol                encoding and decoding of the peers protocol
    entry_codec             layout of entry data and translation of server names
    packed_entries          the entries that HAProxy has pushed, in flat buffers
    session, peer           one peer connection, and the identity of its HAProxy
    tables                  local replicas of the stick tables, and sums across load balancers
    entry_store             the entries of one replica, in flat arrays
    watcher                 applies the cluster's changes to the replicas
    update_sender           builds the updates for one HAProxy
    writer                  writes updates to the cluster and acknowledges them
    resync_conflicts        keeps an unsynchronized HAProxy from overwriting cluster entries
    table_limit_workaround  handles a HAProxy that stops sending because it has too many tables
    agent_check             serves HAProxy's agent checks, and reports its backends and connections
    checked_servers         the responses to agent checks, and what they prove about HAProxy
    service_responder       follows one service, and reports on it
    server_checks           the health checks of its servers
    optional_services       the services file with their settings
    server_states           the files from which a reloaded HAProxy learns of drains
    unreported_services     makes drains wait for an agent that cannot write its report
    renewer                 rewrites the entries of open connections before they expire
    cluster                 the agent's interface to the cluster
    metrics                 metrics and deduplicated warnings

HAProxy *pushes* its own updates to the agent, and the agent sends it the updates of other load balancers (HAProxy's
source code calls this "teaching"). In a *full resync*, one side requests all entries of the other side."""

__all__: list[str] = []
