// Appends an entry at the leader over gRPC, and reads the journal up to that entry.
// docs/standalone/log-api.md says how to generate the package journalpb.
//
//	go run . 127.0.0.1:7400 hello
package main

import (
	"context"
	"fmt"
	"hash/crc32"
	"log"
	"os"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"

	pb "journal.example/journalpb" // Use the path of your module.
)

func main() {
	ctx, node, payload := context.Background(), dial(os.Args[1]), []byte(os.Args[2])
	id := must(node.Describe(ctx, &pb.DescribeRequest{Which: &pb.DescribeRequest_Name{Name: "greetings"}})).Journal.Id
	entry := &pb.Entry{Payload: payload, Crc: crc32.ChecksumIEEE(payload)}

	var position uint64
	for position == 0 {
		stream := must(node.Append(ctx))
		stream.Send(&pb.AppendRequest{JournalId: id, Entries: []*pb.Entry{entry}}) // Recv reports its errors.
		if _, err := stream.Recv(); err != nil {                                   // The first reply is Opened.
			node = dial(leaderIn(err))
		} else if reply := must(stream.Recv()); reply.GetCommitted() != nil {
			position = reply.GetCommitted().First
		} else {
			log.Fatal(reply) // The entry is Rejected, or its outcome is Unknown.
		}
		stream.CloseSend()
	}

	tail := must(node.Tail(ctx, &pb.TailRequest{JournalId: id, From: 0}))
	for next := uint64(0); next <= position; {
		reply := must(tail.Recv())
		if reply.GetRun() == nil {
			log.Fatal(reply)
		}
		for _, entry := range reply.GetRun().Entries {
			fmt.Printf("%d %s\n", entry.Position, entry.Payload)
		}
		next = reply.GetRun().To
	}
}

func dial(address string) pb.JournalClient {
	plaintext := grpc.WithTransportCredentials(insecure.NewCredentials())
	limit := grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(17 << 20))
	return pb.NewJournalClient(must(grpc.NewClient(address, plaintext, limit)))
}

// leaderIn returns the leader that a refusal names. After a refusal, it is safe to send the entry again.
func leaderIn(err error) string {
	for _, detail := range status.Convert(err).Details() {
		if refusal, ok := detail.(*pb.Refusal); ok && refusal.Leader != nil {
			return refusal.Leader.Address
		}
	}
	return must("", err)
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}
