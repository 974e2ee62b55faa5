package main

// The load's own prefix, and the check that protects other people's data from its compactions.

import (
	"fmt"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// All keys of a load with --own-prefix begin with this.
const ownPrefix = "/kube-journal-churn/"

// The beginning of every key that the load writes. It is empty without --own-prefix, because partitions and the journals
// of kinds recognise only Kubernetes' keys.
var keyRoot string

// refuseForeignKeys fails if any server holds a key outside `ownPrefix`, or does not answer. It only reads. It looks at
// all keys, because Kubernetes can have any --etcd-prefix, and a compaction drops the history of all keys.
func refuseForeignKeys(clients []*clientv3.Client) error {
	// As the end of a range, the zero byte means that the range has no end.
	ranges := [][2]string{{"\x00", ownPrefix}, {clientv3.GetPrefixRangeEnd(ownPrefix), "\x00"}}
	for _, client := range clients {
		// etcd's client would wait for a connection, and report a timeout instead of the error of TLS.
		kv := pb.NewKVClient(client.ActiveConnection())
		for _, keys := range ranges {
			ctx, cancel := callContext()
			found, err := kv.Range(ctx, &pb.RangeRequest{Key: []byte(keys[0]), RangeEnd: []byte(keys[1]), Limit: 1, KeysOnly: true})
			cancel()
			if err != nil {
				return fmt.Errorf("cannot check that %s is empty: %w", urlOf(client), err)
			}
			if len(found.Kvs) > 0 {
				return fmt.Errorf("refusing %s, because it holds the key %q; the load compacts all history, so give it an empty cluster",
					urlOf(client), found.Kvs[0].Key)
			}
		}
	}
	return nil
}
