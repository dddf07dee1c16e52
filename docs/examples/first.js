// Writes a flow over gRPC, reads it, and watches its client's flows. Run it from the repository root:
//   npm install @grpc/grpc-js @grpc/proto-loader
//   node docs/examples/first.js
const grpc = require("@grpc/grpc-js");
const loader = require("@grpc/proto-loader");

const node = (process.env.ROCINANTE_CLUSTER || "127.0.0.1:35001").split(",")[0];
const loaderOptions = { includeDirs: ["proto"], keepCase: true, defaults: true, enums: String };
const { Flow } = grpc.loadPackageDefinition(loader.loadSync("rocinante/v1/flow.proto", loaderOptions)).rocinante.v1;
const retry = { maxAttempts: 5, initialBackoff: "0.2s", maxBackoff: "2s", backoffMultiplier: 2 };
const config = { methodConfig: [{ name: [{}], retryPolicy: { ...retry, retryableStatusCodes: ["UNAVAILABLE"] } }] };
const flows = new Flow(node, grpc.credentials.createInsecure(), { "grpc.service_config": JSON.stringify(config) });

const endpoint = (address, port) => ({ address: Buffer.from(address.split(".").map(Number)), port });
const formatEndpoint = ({ address, port }) => `${[...address].join(".")}:${port}`;
const original = { protocol: 6, source: endpoint("192.0.2.1", 41234), destination: endpoint("198.51.100.7", 443) };

flows.Put({ flows: [{ original, backend: endpoint("10.0.0.5", 8443) }] }, (error) => {
  if (error) throw error;
  flows.Get({ tuples: [original] }, (error, response) => {
    if (error) throw error;
    console.log("its server:", formatEndpoint(response.results[0].flow.backend));
    const changes = flows.Watch({ snapshot: true, filter: { address: ["192.0.2.1"], port: [41234] } });
    changes.on("data", ({ state, events }) => {
      for (const event of events) for (const flow of event.flows) console.log("a flow of", formatEndpoint(flow.original.source));
      if (state === "SNAPSHOT_DONE") changes.cancel(); // remove this line to keep watching
    });
    changes.on("error", () => flows.close());
  });
});
