// Where a problem can be looked into: the button beside it leads there.
import { pageAt, pageOf } from "./node-urls.js";
import { graphsAt } from "./incidents.js";
import { address } from "./router.js";

/** {text, url} of the place that shows more of a problem; null: there is none. */
export function stepOf({ kind, subject, since_ms: sinceMs }, { status, links }) {
  if (kind === "backend-grown") return { text: "Show its flows", url: address("flows", { backend: subject }) };
  const link = links.find(({ datacenter }) => datacenter === subject);
  if (link?.endpoint) return { text: `Show what ${subject} sees`, url: pageAt(link.endpoint) };
  const node = status.peers.find(({ name, connected, rest }) => name === subject && connected && rest);
  if (node) return { text: `Open the page of ${subject}`, url: pageOf(node, status) };
  return sinceMs ? { text: "Show the graphs of that time", url: graphsAt(sinceMs) } : null;
}
