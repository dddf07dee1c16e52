// URLs of the web UI on other nodes, for when this node is unreachable or not ready.

/** Returns the URL at which this browser can reach a node's web UI. `status` is this node's status. */
export function nodeUrl(node, status) {
  const host = node.address === status.address ? location.hostname : node.address.includes(":") ? `[${node.address}]` : node.address;
  return `${location.protocol}//${host}:${node.rest}/`;
}

/** Returns the URL of a node's web UI given only its gRPC endpoint, which also serves the UI. */
export const endpointUrl = (endpoint) => `${location.protocol}//${endpoint}/`;

/** Returns {name, url} for each connected peer that has a web UI, or for all such peers if none is connected. */
export function peerLinks(status) {
  const peers = status.peers.filter((peer) => peer.rest);
  const connected = peers.filter((peer) => peer.connected);
  return (connected.length ? connected : peers).map((peer) => ({ name: peer.name, url: nodeUrl(peer, status) }));
}
