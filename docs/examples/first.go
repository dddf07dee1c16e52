// Writes a flow over gRPC, reads it, and watches its client's flows. Requires the Go plugins for protoc.
// A load balancer claims flows instead: it sends the same FlowRecord messages on a Flow.Write stream (docs/balancer.md).
// Run it from the repository root:
//
//	mkdir first && cp docs/examples/first.go first && cd first
//	go mod init first && go get google.golang.org/grpc google.golang.org/protobuf
//	protoc -I../proto --go_out=. --go-grpc_out=. rocinante/v1/flow.proto rocinante/v1/cluster.proto rocinante/v1/monitoring.proto
//	go run .
//
// A cluster with a secret needs a token with `flows: write`, and its CA:
//
//	export ROCINANTE_TOKEN=...; rocinante secret ca > ca.crt; export ROCINANTE_CACERT=ca.crt
package main

import (
	"context"
	"fmt"
	"log"
	"net"
	"os"
	"strings"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/metadata"

	"first/flowpb"
)

func endpoint(address string, port uint32) *flowpb.Endpoint {
	return &flowpb.Endpoint{Address: net.ParseIP(address).To4(), Port: port}
}

func formatEndpoint(e *flowpb.Endpoint) string {
	return fmt.Sprintf("%v:%d", net.IP(e.Address), e.Port)
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

func main() {
	node := "127.0.0.1:35001"
	if cluster := os.Getenv("ROCINANTE_CLUSTER"); cluster != "" {
		node, _, _ = strings.Cut(cluster, ",")
	}
	security, ctx := grpc.WithInsecure(), context.Background()
	if token := os.Getenv("ROCINANTE_TOKEN"); token != "" {
		ca := os.Getenv("ROCINANTE_CACERT")
		if ca == "" {
			log.Fatal("a token needs TLS: set ROCINANTE_CACERT to the output of `rocinante secret ca`")
		}
		security = grpc.WithTransportCredentials(must(credentials.NewClientTLSFromFile(ca, "")))
		ctx = metadata.AppendToOutgoingContext(ctx, "authorization", "Bearer "+token)
	}
	connection := must(grpc.Dial(node, security))
	defer connection.Close()
	flows := flowpb.NewFlowClient(connection)

	flow := &flowpb.Tuple{Protocol: 6, Source: endpoint("192.0.2.1", 41234), Destination: endpoint("198.51.100.7", 443)}
	record := &flowpb.FlowRecord{Original: flow, Backend: endpoint("10.0.0.5", 8443)}
	must(flows.Put(ctx, &flowpb.PutFlowsRequest{Flows: []*flowpb.FlowRecord{record}}))
	found := must(flows.Get(ctx, &flowpb.GetFlowsRequest{Tuples: []*flowpb.Tuple{flow}}))
	fmt.Println("its server:", formatEndpoint(found.Results[0].Flow.Backend))

	filter := &flowpb.FlowFilter{Address: []string{"192.0.2.1"}, Port: []uint32{41234}}
	changes := must(flows.Watch(ctx, &flowpb.WatchFlowsRequest{Snapshot: true, Filter: filter}))
	for {
		response := must(changes.Recv())
		for _, event := range response.Events {
			for _, flow := range event.Flows {
				fmt.Println("a flow of", formatEndpoint(flow.Original.Source))
			}
		}
		if response.State == flowpb.WatchFlowsResponse_SNAPSHOT_DONE {
			return // remove this line to keep watching
		}
	}
}
