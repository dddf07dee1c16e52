// Chooses the target of the button that investigates an alert.
import { historyUrl } from "./incidents.js";
import { endpointUrl, nodeUrl } from "./node-urls.js";
import { viewUrl } from "./router.js";

/** Returns {text, url} of the view with more details on an alert, or null if there is none. */
export function alertLink({ kind, subject, since_ms: sinceMs }, { status, links }) {
  if (kind === "backend-grown") return { text: "View flows", url: viewUrl("flows", { backend: subject }) };
  const link = links.find(({ datacenter }) => datacenter === subject);
  if (link?.endpoint) return { text: `View from ${subject}`, url: endpointUrl(link.endpoint) };
  const node = status.peers.find(({ name, connected, rest }) => name === subject && connected && rest);
  if (node) return { text: `Open the web UI of ${subject}`, url: nodeUrl(node, status) };
  return sinceMs ? { text: "View history", url: historyUrl(sinceMs) } : null;
}
