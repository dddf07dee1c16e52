"""The descriptor type for gRPC methods, and the methods of rocinante.v1.Cluster. The methods of other services are
defined next to their result types.

Generated stubs are not used. The messages of `rocinante.pb` have their own descriptor pool, whereas grpcio's stubs look
messages up in the default pool, where another etcd client may already have registered its own."""

from typing import Final, NamedTuple

from rocinante.pb.v1 import cluster_pb2 as pb
from rocinante.pb.v1 import monitoring_pb2


class ClientMethod[Q, R](NamedTuple):
    """Describes a gRPC method by its path and its request and response types."""

    path: str
    request: type[Q]
    response: type[R]

    @property
    def name(self) -> str:
        return self.path.rpartition("/")[2]


STATUS: Final = ClientMethod("/rocinante.v1.Cluster/Status", pb.StatusRequest, pb.StatusResponse)
MEMBERS: Final = ClientMethod("/rocinante.v1.Cluster/Members", pb.MembersRequest, pb.MembersResponse)
ADD_MEMBER: Final = ClientMethod("/rocinante.v1.Cluster/AddMember", pb.AddMemberRequest, pb.MembersResponse)
PROMOTE_MEMBER: Final = ClientMethod("/rocinante.v1.Cluster/PromoteMember", pb.PromoteMemberRequest, pb.MembersResponse)
REMOVE_MEMBER: Final = ClientMethod("/rocinante.v1.Cluster/RemoveMember", pb.RemoveMemberRequest, pb.MembersResponse)
TRANSFER_LEADER: Final = ClientMethod(
    "/rocinante.v1.Cluster/TransferLeader", pb.TransferLeaderRequest, pb.TransferLeaderResponse
)
SET_TIME: Final = ClientMethod("/rocinante.v1.Cluster/SetTime", pb.SetTimeRequest, pb.SetTimeResponse)
FINALIZE_UPGRADE: Final = ClientMethod(
    "/rocinante.v1.Cluster/FinalizeUpgrade", pb.FinalizeUpgradeRequest, pb.FinalizeUpgradeResponse
)
OPEN_SESSION: Final = ClientMethod("/rocinante.v1.Cluster/OpenSession", pb.OpenSessionRequest, pb.OpenSessionResponse)
CLOSE_SESSION: Final = ClientMethod(
    "/rocinante.v1.Cluster/CloseSession", pb.CloseSessionRequest, pb.CloseSessionResponse
)
REPORT_AGENT: Final = ClientMethod("/rocinante.v1.Cluster/TellAgent", pb.TellAgentRequest, pb.TellAgentResponse)
LIST_AGENTS: Final = ClientMethod("/rocinante.v1.Cluster/ListAgents", pb.ListAgentsRequest, pb.ListAgentsResponse)
LIST_EVENTS: Final = ClientMethod(
    "/rocinante.v1.Cluster/ListEvents", monitoring_pb2.ListEventsRequest, monitoring_pb2.ListEventsResponse
)
