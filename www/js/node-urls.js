// Links to the pages of other nodes, for when this node does not answer or is not ready.

/** The address of a node's page, as this browser can reach it. `status` is this node's status. */
export function pageOf(node, status) {
  const host = node.address === status.address ? location.hostname : node.address.includes(":") ? `[${node.address}]` : node.address;
  return `${location.protocol}//${host}:${node.rest}/`;
}

/** The address of a node's page if only its gRPC port is known. That port serves the page, too. */
export const pageAt = (endpoint) => `${location.protocol}//${endpoint}/`;

/**
 * The other nodes with a page, as {name, url}: those that this node is connected to, or all if it is connected to none.
 */
export function others(status) {
  const peers = status.peers.filter((peer) => peer.rest);
  const connected = peers.filter((peer) => peer.connected);
  return (connected.length ? connected : peers).map((peer) => ({ name: peer.name, url: pageOf(peer, status) }));
}
