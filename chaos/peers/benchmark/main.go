// Package main is etcd's own load generator, built from its published module, with one difference: each put has a
// random value of its own. The original sends the same value in every put. Adapters compress many puts together, so
// they would write and send almost none of its bytes.
package main

import (
	"fmt"
	"math/rand/v2"
	"os"

	"go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/v3/tools/benchmark/cmd"
	"google.golang.org/grpc/encoding"
	"google.golang.org/grpc/encoding/proto"
	"google.golang.org/grpc/mem"
)

// randomValues is gRPC's codec, but overwrites the value of each put. The client has copied that value for this put.
type randomValues struct{ encoding.CodecV2 }

func (codec randomValues) Marshal(message any) (mem.BufferSlice, error) {
	if put, isPut := message.(*etcdserverpb.PutRequest); isPut {
		random := rand.NewPCG(rand.Uint64(), rand.Uint64())
		for i := range put.Value {
			put.Value[i] = byte(random.Uint64())
		}
	}
	return codec.CodecV2.Marshal(message)
}

func main() {
	encoding.RegisterCodecV2(randomValues{encoding.GetCodecV2(proto.Name)})
	if err := cmd.RootCmd.Execute(); err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
}
