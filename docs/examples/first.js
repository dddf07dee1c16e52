// Writes a flow over gRPC, reads it, and watches its client's flows. Run it with Node.js 26, from the repository root:
//   npm install
//   node docs/examples/first.js
// A cluster with a secret needs a token with `flows: write`, and its CA:
//   export ROCINANTE_TOKEN=...; rocinante secret ca > ca.crt; export ROCINANTE_CACERT=ca.crt
import { readFileSync } from "node:fs";
import { promisify } from "node:util";
import grpc from "@grpc/grpc-js";
import loader from "@grpc/proto-loader";

const node = (process.env.ROCINANTE_CLUSTER || "127.0.0.1:35001").split(",")[0];
const loaderOptions = { includeDirs: ["proto"], keepCase: true, defaults: true, enums: String };
const { Flow } = grpc.loadPackageDefinition(await loader.load("rocinante/v1/flow.proto", loaderOptions)).rocinante.v1;
const retry = { maxAttempts: 5, initialBackoff: "0.2s", maxBackoff: "2s", backoffMultiplier: 2 };
const config = { methodConfig: [{ name: [{}], retryPolicy: { ...retry, retryableStatusCodes: ["UNAVAILABLE"] } }] };
const options = {
  "grpc.service_config": JSON.stringify(config),
  // Node.js refuses an IP address as the name of a TLS server. Every node's certificate also has this name.
  "grpc.ssl_target_name_override": "localhost",
};

function readCredentials({ ROCINANTE_TOKEN: token, ROCINANTE_CACERT: ca }) {
  if (!token) return grpc.credentials.createInsecure();
  if (!ca) throw new Error("a token needs TLS: set ROCINANTE_CACERT to the output of `rocinante secret ca`");
  const metadata = new grpc.Metadata();
  metadata.set("authorization", `Bearer ${token}`);
  const sendToken = grpc.credentials.createFromMetadataGenerator((_, done) => done(null, metadata));
  return grpc.credentials.combineChannelCredentials(grpc.credentials.createSsl(readFileSync(ca)), sendToken);
}

const flows = new Flow(node, readCredentials(process.env), options);
const put = promisify(flows.Put).bind(flows);
const get = promisify(flows.Get).bind(flows);

const endpoint = (address, port) => ({ address: Buffer.from(address.split(".").map(Number)), port });
const formatEndpoint = ({ address, port }) => `${address.join(".")}:${port}`;
const original = { protocol: 6, source: endpoint("192.0.2.1", 41234), destination: endpoint("198.51.100.7", 443) };

await put({ flows: [{ original, backend: endpoint("10.0.0.5", 8443) }] });
const { results } = await get({ tuples: [original] });
console.log("its server:", formatEndpoint(results[0].flow.backend));

const changes = flows.Watch({ snapshot: true, filter: { address: ["192.0.2.1"], port: [41234] } });
for await (const { state, events } of changes) {
  for (const flow of events.flatMap((event) => event.flows)) console.log("a flow of", formatEndpoint(flow.original.source));
  if (state === "SNAPSHOT_DONE") break; // remove this line to keep watching
}
changes.on("error", () => flows.close()).cancel(); // a canceled call ends with an error
