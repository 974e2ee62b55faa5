package main

import (
	"fmt"

	"google.golang.org/protobuf/proto"

	"go.etcd.io/etcd/api/v3/authpb"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	electionpb "go.etcd.io/etcd/server/v3/etcdserver/api/v3election/v3electionpb"
	lockpb "go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"
)

// A namedCase is a fixed sequence that tests rules of the API surface. Its name begins with the ids of the rules. etcd
// provides the expected answers.
type namedCase struct {
	name  string
	steps []step
}

func put(key, value string) step {
	return req("put", &pb.PutRequest{Key: []byte(key), Value: []byte(value)})
}
func del(key string) step { return req("delete", &pb.DeleteRangeRequest{Key: []byte(key)}) }
func get(r *pb.RangeRequest) step {
	return req("range", r)
}
func txn(t *pb.TxnRequest) step             { return req("txn", t) }
func compact(rev int64) step                { return req("compact", &pb.CompactionRequest{Revision: rev}) }
func req(kind string, m proto.Message) step { return step{kind: kind, msg: m} }
func watchOn(stream int, w *pb.WatchCreateRequest) step {
	return step{kind: "watch", stream: stream, msg: w}
}
func stopWatch(stream int, id int64) step {
	return step{kind: "cancel", stream: stream, msg: &pb.WatchCancelRequest{WatchId: id}}
}
func progress(stream int) step { return step{kind: "progress", stream: stream} }
func grant(id, ttl int64) step { return req("grant", &pb.LeaseGrantRequest{ID: id, TTL: ttl}) }
func lock(what string) step    { return step{kind: "lock", msg: &pb.PutRequest{Key: []byte(what)}} }

func contendStep(m proto.Message) step { return req("contend", m) }

// sized returns a put whose value has the given number of bytes.
func sized(bytes int) step {
	return req("put", &pb.PutRequest{Key: k, Value: make([]byte, bytes)})
}

func putOp(p *pb.PutRequest) *pb.RequestOp {
	return &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: p}}
}
func delOp(d *pb.DeleteRangeRequest) *pb.RequestOp {
	return &pb.RequestOp{Request: &pb.RequestOp_RequestDeleteRange{RequestDeleteRange: d}}
}
func txnOp(t *pb.TxnRequest) *pb.RequestOp {
	return &pb.RequestOp{Request: &pb.RequestOp_RequestTxn{RequestTxn: t}}
}
func ops(all ...*pb.RequestOp) *pb.TxnRequest { return &pb.TxnRequest{Success: all} }

func modIs(key string, rev int64) *pb.Compare {
	return &pb.Compare{Key: []byte(key), Target: pb.Compare_MOD, TargetUnion: &pb.Compare_ModRevision{ModRevision: rev}}
}

var (
	k     = []byte("k")
	whole = []byte{0}
)

func someKeys() []step { return []step{put("k1", "c"), put("k2", "a"), put("k3", "b"), put("k2", "d")} }

func sorted() (all []step) {
	all = someKeys()
	for order := range 3 {
		for target := range 5 {
			for _, limit := range []int64{0, 2} {
				all = append(all, get(&pb.RangeRequest{Key: k, RangeEnd: []byte("l"), Limit: limit,
					SortOrder: pb.RangeRequest_SortOrder(order), SortTarget: pb.RangeRequest_SortTarget(target)}))
			}
		}
	}
	return all
}

func compares() (all []step) {
	all = append(someKeys(), grant(1, 100), req("put", &pb.PutRequest{Key: []byte("leased"), Lease: 1}))
	unions := []func(*pb.Compare){
		func(c *pb.Compare) { c.TargetUnion = &pb.Compare_Version{Version: 1} },
		func(c *pb.Compare) { c.TargetUnion = &pb.Compare_CreateRevision{CreateRevision: now - 3} },
		func(c *pb.Compare) { c.TargetUnion = &pb.Compare_ModRevision{ModRevision: now - 3} },
		func(c *pb.Compare) { c.TargetUnion = &pb.Compare_Value{Value: []byte("c")} },
		func(c *pb.Compare) { c.TargetUnion = &pb.Compare_Lease{Lease: 1} },
	}
	for target := range 6 {
		for result := range 5 {
			for _, key := range []string{"k1", "leased", "missing"} {
				for _, end := range []string{"", "l"} {
					c := &pb.Compare{Key: []byte(key), RangeEnd: []byte(end), Target: pb.Compare_CompareTarget(target),
						Result: pb.Compare_CompareResult(result)}
					if target < 5 {
						unions[target](c)
					}
					all = append(all, txn(&pb.TxnRequest{Compare: []*pb.Compare{c}}))
				}
			}
		}
	}
	return all
}

func cases() []namedCase {
	prefix := &pb.RangeRequest{Key: k, RangeEnd: []byte("l")}
	return []namedCase{
		{"HDR-2 headers of reads and of writes that change nothing", append(someKeys(),
			get(&pb.RangeRequest{Key: k, Revision: now - 1}), del("missing"), txn(ops()), compact(now-2))},
		{"HDR-3 TX-9 headers within a Txn", []step{txn(ops(putOp(&pb.PutRequest{Key: k}), rangeOp(prefix),
			txnOp(ops(delOp(&pb.DeleteRangeRequest{Key: k}), rangeOp(prefix)))))}},
		{"HDR-5 MT-7 defragmentation has no header", []step{req("upkeep", &pb.DefragmentRequest{})}},
		{"KV-P1 puts with an empty key or conflicting options", []step{put("", "x"),
			req("put", &pb.PutRequest{Key: k, Value: k, IgnoreValue: true}),
			req("put", &pb.PutRequest{Key: k, Lease: 5, IgnoreLease: true})}},
		{"KV-P2 versions and revisions of a key", []step{put("k", "1"), put("k", "2"), get(prefix), del("k"), put("k", "3"), get(prefix)}},
		{"KV-P3 ignore_value and ignore_lease need an existing key", []step{req("put", &pb.PutRequest{Key: k, IgnoreValue: true}),
			req("put", &pb.PutRequest{Key: k, IgnoreLease: true}), grant(1, 100),
			req("put", &pb.PutRequest{Key: k, Value: k, Lease: 1}),
			req("put", &pb.PutRequest{Key: k, Value: whole, IgnoreLease: true}), get(prefix),
			req("put", &pb.PutRequest{Key: k, IgnoreValue: true}), get(prefix)}},
		{"KV-P4 LS-11 a key moves between leases", []step{req("put", &pb.PutRequest{Key: k, Lease: 1}), grant(1, 100), grant(2, 100),
			req("put", &pb.PutRequest{Key: k, Lease: 1}), req("put", &pb.PutRequest{Key: k, Lease: 2}),
			req("timetolive", &pb.LeaseTimeToLiveRequest{ID: 1, Keys: true}),
			req("timetolive", &pb.LeaseTimeToLiveRequest{ID: 2, Keys: true}), put("k", "x"),
			req("timetolive", &pb.LeaseTimeToLiveRequest{ID: 2, Keys: true}), req("revoke", &pb.LeaseRevokeRequest{ID: 2}), get(prefix)}},
		{"KV-P5 the previous version", []step{req("put", &pb.PutRequest{Key: k, PrevKv: true}),
			req("put", &pb.PutRequest{Key: k, PrevKv: true})}},
		{"KV-D1 deleting ranges", append(someKeys(), req("delete", &pb.DeleteRangeRequest{Key: k, RangeEnd: []byte("k3"), PrevKv: true}),
			req("delete", &pb.DeleteRangeRequest{Key: k, RangeEnd: k}), req("delete", &pb.DeleteRangeRequest{}),
			req("delete", &pb.DeleteRangeRequest{Key: k, RangeEnd: whole}))},
		{"KV-C1 valid and invalid compact revisions", append(someKeys(), compact(now+1), compact(now-1), compact(now-1), compact(now-2), compact(0), compact(-1))},
		{"KV-C3 what a compaction leaves", append(someKeys(), del("k1"), compact(now), get(prefix),
			get(&pb.RangeRequest{Key: k, RangeEnd: whole, Revision: now}), get(&pb.RangeRequest{Key: k, Revision: now - 1}),
			req("hash", &pb.HashKVRequest{Revision: now + 5}))},
		{"KV-R1 revisions of ranges within a Txn", append(someKeys(), txn(ops(rangeOp(&pb.RangeRequest{Key: k, Revision: -1}))),
			get(&pb.RangeRequest{Key: k, Revision: -1}), txn(ops(rangeOp(&pb.RangeRequest{Key: k, Revision: now + 1}))),
			txn(ops(putOp(&pb.PutRequest{Key: k}), rangeOp(&pb.RangeRequest{Key: k, Revision: now + 1}))), compact(now),
			txn(ops(rangeOp(&pb.RangeRequest{Key: k, Revision: now - 1}))))},
		{"KV-R2 streamed ranges", append(someKeys(), req("stream", prefix), req("stream", &pb.RangeRequest{Key: k, RangeEnd: whole, CountOnly: true}),
			req("stream", &pb.RangeRequest{Key: k, SortOrder: pb.RangeRequest_DESCEND}),
			req("stream", &pb.RangeRequest{Key: k, MinModRevision: 1}), req("stream", &pb.RangeRequest{Key: k, Revision: now + 9}))},
		{"KV-R2 streamed ranges with a target and no order", append(someKeys(),
			req("stream", &pb.RangeRequest{Key: k, RangeEnd: whole, Limit: 2, SortTarget: pb.RangeRequest_VALUE}),
			req("stream", &pb.RangeRequest{Key: k, RangeEnd: whole, Limit: 1, SortTarget: pb.RangeRequest_VERSION}),
			req("stream", &pb.RangeRequest{Key: k, RangeEnd: whole, Limit: 1, SortTarget: pb.RangeRequest_MOD}),
			req("stream", &pb.RangeRequest{Key: k, RangeEnd: whole, Limit: -1, SortTarget: pb.RangeRequest_VALUE}))},
		{"RG-1 every order and limit of a range", sorted()},
		{"RG-2 keys without values, counts, and bounds of revisions", append(someKeys(), del("k1"),
			get(&pb.RangeRequest{Key: k, RangeEnd: whole, KeysOnly: true}), get(&pb.RangeRequest{Key: k, RangeEnd: whole, CountOnly: true, Limit: 1}),
			get(&pb.RangeRequest{Key: k, RangeEnd: whole, MinModRevision: now - 1}), get(&pb.RangeRequest{Key: k, RangeEnd: whole, MaxModRevision: now - 2, Limit: 1}),
			get(&pb.RangeRequest{Key: k, RangeEnd: whole, MinCreateRevision: now - 2}), get(&pb.RangeRequest{Key: k, RangeEnd: whole, MaxCreateRevision: now - 3}))},
		{"TX-1 too many operations", []step{txn(ops(rangeOps(129)...)), txn(ops(rangeOps(128)...)),
			txn(ops(txnOp(ops(rangeOps(128)...)))), txn(ops(txnOp(ops(rangeOps(127)...))))}},
		{"TX-2 operations without a key, and empty operations", []step{txn(ops(&pb.RequestOp{})), txn(&pb.TxnRequest{Compare: []*pb.Compare{{}}}),
			txn(ops(putOp(&pb.PutRequest{}))), txn(ops(delOp(&pb.DeleteRangeRequest{}))), txn(ops(rangeOp(&pb.RangeRequest{})))}},
		{"TX-3 one key twice", []step{txn(ops(putOp(&pb.PutRequest{Key: k}), putOp(&pb.PutRequest{Key: k}))),
			txn(ops(putOp(&pb.PutRequest{Key: k}), delOp(&pb.DeleteRangeRequest{Key: k}))),
			txn(ops(txnOp(&pb.TxnRequest{Success: []*pb.RequestOp{putOp(&pb.PutRequest{Key: k})}, Failure: []*pb.RequestOp{putOp(&pb.PutRequest{Key: k})}}))),
			txn(ops(putOp(&pb.PutRequest{Key: k}), txnOp(ops(putOp(&pb.PutRequest{Key: k}))))),
			txn(ops(delOp(&pb.DeleteRangeRequest{Key: k}), delOp(&pb.DeleteRangeRequest{Key: k, RangeEnd: whole})))}},
		{"TX-4 every comparison", compares()},
		{"TX-5 later operations see earlier ones", []step{txn(ops(putOp(&pb.PutRequest{Key: k}), rangeOp(prefix),
			delOp(&pb.DeleteRangeRequest{Key: []byte("x")}), putOp(&pb.PutRequest{Key: []byte("k2")}), rangeOp(prefix))), get(prefix)}},
		{"TX-6 a Txn without an effect", append(someKeys(), txn(ops(delOp(&pb.DeleteRangeRequest{Key: []byte("missing")}))), txn(ops(txnOp(ops()))), txn(ops(rangeOp(prefix))))},
		{"TX-7 nested comparisons see the state before the Txn", []step{put("k", "1"), txn(ops(putOp(&pb.PutRequest{Key: []byte("new")}),
			txnOp(&pb.TxnRequest{Compare: []*pb.Compare{modIs("new", 0)}, Success: []*pb.RequestOp{rangeOp(prefix)}})))}},
		{"TX-8 a Txn that fails has no effect", []step{txn(ops(putOp(&pb.PutRequest{Key: k}), putOp(&pb.PutRequest{Key: []byte("l"), Lease: 99}))), get(prefix),
			txn(ops(putOp(&pb.PutRequest{Key: k}), putOp(&pb.PutRequest{Key: []byte("l"), IgnoreValue: true}))), get(prefix),
			txn(ops(rangeOp(&pb.RangeRequest{Key: k, Revision: now + 1}), putOp(&pb.PutRequest{Key: []byte("l"), Lease: 99})))}},
		{"LS-1 grants", []step{grant(7, 100), grant(7, 100), grant(0, 100), grant(-7, 100), grant(8, 9_000_000_001), grant(8, 9_000_000_000), grant(9, 0), grant(10, -5)}},
		{"LS-2 MT-3 MT-4 under a NOSPACE alarm", []step{put("k", "1"), grant(1, 100), alarm(pb.AlarmRequest_ACTIVATE, pb.AlarmType_NOSPACE), put("k", "2"), grant(2, 100),
			txn(ops(putOp(&pb.PutRequest{Key: k}))), txn(ops(delOp(&pb.DeleteRangeRequest{Key: k}))), compact(now), get(prefix), req("revoke", &pb.LeaseRevokeRequest{ID: 1}),
			req("alarm", &pb.AlarmRequest{}), alarm(pb.AlarmRequest_DEACTIVATE, pb.AlarmType_NOSPACE), alarm(pb.AlarmRequest_DEACTIVATE, pb.AlarmType_NOSPACE), put("k", "3")}},
		{"MT-5 under a CORRUPT alarm", []step{put("k", "1"), grant(1, 100), alarm(pb.AlarmRequest_ACTIVATE, pb.AlarmType_CORRUPT), put("k", "2"), del("k"), compact(now), grant(2, 100),
			req("revoke", &pb.LeaseRevokeRequest{ID: 1}), get(prefix), txn(ops(putOp(&pb.PutRequest{Key: k}))), txn(ops(rangeOp(prefix))),
			alarm(pb.AlarmRequest_DEACTIVATE, pb.AlarmType_CORRUPT), put("k", "3")}},
		{"HDR-6 a keep-alive's header", []step{grant(1, 100), put("k", "1"), req("keepalive", &pb.LeaseKeepAliveRequest{ID: 1}), del("k"),
			req("keepalive", &pb.LeaseKeepAliveRequest{ID: 1}), req("keepalive", &pb.LeaseKeepAliveRequest{}), req("timetolive", &pb.LeaseTimeToLiveRequest{})}},
		{"LS-4 LS-8 an expired lease deletes its keys and cannot be renewed", []step{grant(1, 1), grant(2, 1000),
			watchOn(0, &pb.WatchCreateRequest{Key: k, RangeEnd: whole, PrevKv: true}),
			req("put", &pb.PutRequest{Key: []byte("k2"), Lease: 1}), req("put", &pb.PutRequest{Key: k, Lease: 1}), req("put", &pb.PutRequest{Key: []byte("k3"), Lease: 2}),
			req("expire", &pb.RangeRequest{Key: k}), req("keepalive", &pb.LeaseKeepAliveRequest{ID: 1}), req("timetolive", &pb.LeaseTimeToLiveRequest{ID: 1, Keys: true}),
			req("revoke", &pb.LeaseRevokeRequest{ID: 1}), req("put", &pb.PutRequest{Key: k, Lease: 1}), req("leases", &pb.LeaseLeasesRequest{})}},
		{"LS-3 renewing an existing and a missing lease", []step{grant(1, 100), req("keepalive", &pb.LeaseKeepAliveRequest{ID: 1}), req("keepalive", &pb.LeaseKeepAliveRequest{ID: 2})}},
		{"LS-5 LS-6 remaining TTLs, and the list of leases", []step{grant(1, 100), req("timetolive", &pb.LeaseTimeToLiveRequest{ID: 1}), req("timetolive", &pb.LeaseTimeToLiveRequest{ID: 5, Keys: true}),
			grant(2, 200), req("leases", &pb.LeaseLeasesRequest{})}},
		{"LS-5 the remaining time is below the TTL at once", []step{grant(1, 100), req("left", &pb.LeaseTimeToLiveRequest{ID: 1})}},
		{"LS-6 leases are listed in the order in which they expire", []step{grant(1, 900), grant(2, 300), grant(3, 600), req("by end", &pb.LeaseLeasesRequest{})}},
		{"LS-7 revoking", []step{grant(1, 100), req("put", &pb.PutRequest{Key: []byte("b"), Lease: 1}), req("put", &pb.PutRequest{Key: []byte("a"), Lease: 1}),
			req("revoke", &pb.LeaseRevokeRequest{ID: 1}), req("revoke", &pb.LeaseRevokeRequest{ID: 1}), grant(2, 100), req("revoke", &pb.LeaseRevokeRequest{ID: 2})}},
		{"W-1 ranges of watches", []step{watchOn(0, &pb.WatchCreateRequest{}), watchOn(0, &pb.WatchCreateRequest{Key: k, RangeEnd: k}), watchOn(0, &pb.WatchCreateRequest{Key: k, RangeEnd: whole}),
			put("\x00", "x"), put("k", "x"), put("z", "x")}},
		{"HDR-7 headers of watch responses without events", append(someKeys(), compact(now-1), watchOn(0, &pb.WatchCreateRequest{Key: k, ProgressNotify: true}), progress(0),
			watchOn(0, &pb.WatchCreateRequest{Key: k, StartRevision: now - 2}), watchOn(0, &pb.WatchCreateRequest{Key: k, StartRevision: -1}), put("k", "1"),
			stopWatch(0, 0), stopWatch(0, 1), progress(0), watchOn(0, &pb.WatchCreateRequest{Key: k, RangeEnd: k}))},
		{"W-2 ids of watches", []step{watchOn(0, &pb.WatchCreateRequest{Key: k, WatchId: 1}), watchOn(0, &pb.WatchCreateRequest{Key: k}), watchOn(0, &pb.WatchCreateRequest{Key: k}),
			watchOn(0, &pb.WatchCreateRequest{Key: k, WatchId: 1}), stopWatch(0, 1), watchOn(0, &pb.WatchCreateRequest{Key: k, WatchId: 1}), put("k", "x")}},
		{"W-3 a negative start is reported before an empty range", []step{watchOn(0, &pb.WatchCreateRequest{Key: k, StartRevision: -1}), watchOn(0, &pb.WatchCreateRequest{Key: k, RangeEnd: k, StartRevision: -1})}},
		{"W-5 W-6 W-9 W-10 W-11 from the past into the present", append(someKeys(), watchOn(0, &pb.WatchCreateRequest{Key: k, RangeEnd: whole, StartRevision: now - 2, PrevKv: true}),
			watchOn(0, &pb.WatchCreateRequest{Key: k, RangeEnd: whole, PrevKv: true}), put("k2", "e"), del("k1"),
			txn(ops(putOp(&pb.PutRequest{Key: []byte("k9")}), delOp(&pb.DeleteRangeRequest{Key: []byte("k2")}))))},
		{"W-7 W-16 a watch that starts below the compaction, and its cancellation", append(someKeys(), del("k3"), compact(now), watchOn(0, &pb.WatchCreateRequest{Key: k, StartRevision: now - 1}),
			watchOn(0, &pb.WatchCreateRequest{Key: k, WatchId: 0}), stopWatch(0, 0), stopWatch(0, 0), stopWatch(0, 1), stopWatch(0, 77),
			watchOn(0, &pb.WatchCreateRequest{Key: k, RangeEnd: whole, StartRevision: now, PrevKv: true}))},
		{"W-8 a start in the future", []step{watchOn(0, &pb.WatchCreateRequest{Key: k, StartRevision: now + 3}), put("k", "1"), put("k", "2"), progress(0), put("k", "3"), put("k", "4"), progress(0)}},
		{"W-11 a key deleted and recreated in one revision has no previous value", append(someKeys(),
			watchOn(0, &pb.WatchCreateRequest{Key: k, RangeEnd: whole, PrevKv: true}),
			txn(ops(delOp(&pb.DeleteRangeRequest{Key: whole, RangeEnd: whole}), putOp(&pb.PutRequest{Key: []byte("k1"), PrevKv: true}))),
			watchOn(0, &pb.WatchCreateRequest{Key: k, RangeEnd: whole, PrevKv: true, StartRevision: now}))},
		{"W-11 a watch from the compaction shows no value below it", append(someKeys(), compact(now), watchOn(0, &pb.WatchCreateRequest{Key: k, RangeEnd: whole, PrevKv: true, StartRevision: now}),
			put("k2", "e"), watchOn(1, &pb.WatchCreateRequest{Key: k, RangeEnd: whole, PrevKv: true, StartRevision: now - 1}))},
		{"W-12 filters", []step{watchOn(0, &pb.WatchCreateRequest{Key: k, Filters: []pb.WatchCreateRequest_FilterType{0}}), watchOn(0, &pb.WatchCreateRequest{Key: k, Filters: []pb.WatchCreateRequest_FilterType{1}}),
			put("k", "1"), del("k"), put("k", "2")}},
		{"W-13 fragments", []step{watchOn(0, &pb.WatchCreateRequest{Key: k, Fragment: true, RangeEnd: whole}), big("k1"), big("k2"), big("k3"),
			watchOn(1, &pb.WatchCreateRequest{Key: k, Fragment: true, RangeEnd: whole, StartRevision: now - 2})}},
		{"W-15 progress of a stream", []step{progress(0), watchOn(0, &pb.WatchCreateRequest{Key: k}), progress(0), put("k", "1"), progress(0), watchOn(0, &pb.WatchCreateRequest{Key: k, StartRevision: now + 1}), progress(0)}},
		{"W-17 watches of one stream get the same events, and progress follows all events", []step{
			watchOn(0, &pb.WatchCreateRequest{Key: k, RangeEnd: whole}), watchOn(0, &pb.WatchCreateRequest{Key: k, RangeEnd: whole}), watchOn(1, &pb.WatchCreateRequest{Key: []byte("k2")}),
			put("k1", "1"), progress(0), txn(ops(putOp(&pb.PutRequest{Key: []byte("k2")}), putOp(&pb.PutRequest{Key: []byte("k1")}))), progress(0), progress(1),
			watchOn(0, &pb.WatchCreateRequest{Key: k, RangeEnd: whole, StartRevision: now - 1}), put("k1", "2"), progress(0)}},
		{"MT-1 MT-2 MT-6 status, hash and alarms of a member", []step{req("upkeep", &pb.StatusRequest{}), req("upkeep", &pb.HashRequest{}),
			req("alarm", &pb.AlarmRequest{Action: pb.AlarmRequest_ACTIVATE, Alarm: pb.AlarmType_NOSPACE}),
			alarm(pb.AlarmRequest_ACTIVATE, pb.AlarmType_NOSPACE), req("upkeep", &pb.StatusRequest{}), alarm(pb.AlarmRequest_ACTIVATE, pb.AlarmType_CORRUPT), req("upkeep", &pb.StatusRequest{})}},
		{"MT-8 MT-9 hashes", append(someKeys(), del("k1"), req("hash", &pb.HashKVRequest{}), req("hash", &pb.HashKVRequest{Revision: now - 1}), req("hash", &pb.HashKVRequest{Revision: now + 1}), req("hash", &pb.HashKVRequest{Revision: -1}),
			compact(now-1), put("k", "1"), req("hash", &pb.HashKVRequest{}), req("hash", &pb.HashKVRequest{Revision: now}))},
		{"MT-12 downgrades that are refused", []step{req("upkeep", &pb.DowngradeRequest{Version: "3.5"}), req("upkeep", &pb.DowngradeRequest{Version: "three"}), req("upkeep", &pb.DowngradeRequest{Version: "3.6.0"}), req("upkeep", &pb.DowngradeRequest{Action: pb.DowngradeRequest_CANCEL})}},
		{"AU-1 AU-8 no login is needed", []step{put("k", "1"), req("upkeep", &pb.AuthStatusRequest{}), req("upkeep", &pb.AuthenticateRequest{}),
			req("upkeep", &pb.AuthenticateRequest{Name: "somebody", Password: "secret"})}},
		{"AU-2 AU-3 AU-4 AU-5 AU-6 users and roles, and what is refused", []step{auth(&pb.AuthEnableRequest{}), addUser(""), addUser(root), addUser(root), auth(&pb.AuthEnableRequest{}),
			giveRole(root, "r"), giveRole("nobody", root), giveRole(root, root), giveRole(root, root), auth(&pb.AuthStatusRequest{}), auth(&pb.AuthEnableRequest{}), logIn(root),
			by(root, auth(&pb.AuthUserDeleteRequest{Name: root})), by(root, auth(&pb.AuthRoleDeleteRequest{Role: root})), by(root, auth(&pb.AuthUserRevokeRoleRequest{Name: root, Role: root})),
			by(root, addRole("")), by(root, addRole("r")), by(root, addRole("r")), by(root, permit("s", 0, "k", "")), by(root, permit("r", 0, "", "")), by(root, permit("r", 0, "k", "k")),
			by(root, permit("r", 0, "k", "l")), by(root, permit("r", 1, "k", "l")), by(root, permit("r", 2, "a", "")), by(root, auth(&pb.AuthRoleGrantPermissionRequest{Name: "r"})),
			by(root, auth(&pb.AuthRoleGetRequest{Role: "r"})), by(root, auth(&pb.AuthRoleGetRequest{Role: root})), by(root, addRole(root)), by(root, auth(&pb.AuthRoleGetRequest{Role: root})),
			by(root, auth(&pb.AuthRoleRevokePermissionRequest{Role: "r", Key: k})), by(root, auth(&pb.AuthRoleRevokePermissionRequest{Role: "r", Key: k, RangeEnd: []byte("l")})),
			by(root, addUser(alice)), by(root, giveRole(alice, "r")), by(root, auth(&pb.AuthRoleDeleteRequest{Role: "r"})), by(root, auth(&pb.AuthUserGetRequest{Name: alice})),
			by(root, auth(&pb.AuthUserRevokeRoleRequest{Name: alice, Role: "r"})), by(root, auth(&pb.AuthStatusRequest{}))}},
		{"AU-7 AU-14 which users may call each method", withUsers(byAll(auth(&pb.AuthUserGetRequest{Name: alice}), auth(&pb.AuthRoleGetRequest{Role: "r"}), auth(&pb.AuthUserListRequest{}),
			auth(&pb.AuthRoleListRequest{}), auth(&pb.AuthStatusRequest{}), req("alarm", &pb.AlarmRequest{}), req("upkeep", &pb.StatusRequest{}), req("upkeep", &pb.DefragmentRequest{}),
			req("upkeep", &pb.HashRequest{}), req("hash", &pb.HashKVRequest{Revision: now + 5}), req("upkeep", &pb.MoveLeaderRequest{TargetID: 5}), req("upkeep", &pb.MemberListRequest{}),
			req("upkeep", &pb.MemberRemoveRequest{ID: 5}), req("upkeep", &pb.MemberPromoteRequest{ID: 5}), req("upkeep", &pb.DowngradeRequest{Version: "3.5"}), compact(now+5),
			alarm(pb.AlarmRequest_DEACTIVATE, pb.AlarmType_NOSPACE), auth(&pb.AuthUserDeleteRequest{Name: "nobody"}))...)},
		{"AU-8 AU-9 passwords and tokens", withUsers(auth(&pb.AuthenticateRequest{Name: alice, Password: "wrong"}), logIn("nobody"), by(alice, put("a", "1")),
			by(root, auth(&pb.AuthUserChangePasswordRequest{Name: alice, Password: "new"})), by(alice, put("a", "2")), logIn(alice), auth(&pb.AuthenticateRequest{Name: alice, Password: "new"}), by(alice, put("a", "3")),
			by(root, auth(&pb.AuthUserAddRequest{Name: "bare", Options: &authpb.UserAddOptions{NoPassword: true}})), logIn("bare"),
			by(root, auth(&pb.AuthUserAddRequest{Name: "long", Password: string(make([]byte, 73))})), by(root, auth(&pb.AuthDisableRequest{})), by(alice, put("b", "4")), put("b", "5"))},
		{"AU-13 LS-12 permissions on keys and leases", withUsers(append([]step{by(root, grant(1, 100)), by(root, req("put", &pb.PutRequest{Key: []byte("c"), Lease: 1}))}, byAll(put("a", "1"), put("b", "1"),
			get(&pb.RangeRequest{Key: []byte("a"), RangeEnd: []byte("c")}), get(&pb.RangeRequest{Key: []byte("a"), RangeEnd: whole}), get(&pb.RangeRequest{Key: []byte("c")}),
			req("delete", &pb.DeleteRangeRequest{Key: []byte("b"), PrevKv: true}), req("put", &pb.PutRequest{Key: []byte("a"), Lease: 1}), txn(ops(txnOp(ops(putOp(&pb.PutRequest{Key: []byte("a"), Lease: 1}))))),
			txn(&pb.TxnRequest{Compare: []*pb.Compare{modIs("c", 0)}}), txn(&pb.TxnRequest{Failure: []*pb.RequestOp{putOp(&pb.PutRequest{Key: []byte("c")})}}), req("stream", &pb.RangeRequest{Key: []byte("c")}),
			req("timetolive", &pb.LeaseTimeToLiveRequest{ID: 1, Keys: true}), req("timetolive", &pb.LeaseTimeToLiveRequest{ID: 1}), req("leases", &pb.LeaseLeasesRequest{}),
			req("keepalive", &pb.LeaseKeepAliveRequest{ID: 1}), req("keepalive", &pb.LeaseKeepAliveRequest{ID: 9}), grant(2, 100), req("revoke", &pb.LeaseRevokeRequest{ID: 1}))...)...)},
		{"W-4 W-20 watches by users", withUsers(by(alice, watchOn(0, &pb.WatchCreateRequest{Key: []byte("a"), RangeEnd: whole})), by(alice, watchOn(0, &pb.WatchCreateRequest{Key: []byte("a"), RangeEnd: []byte("c")})),
			watchOn(1, &pb.WatchCreateRequest{Key: []byte("a")}), by(alice, put("a", "1")), by(root, put("b", "1")), by(root, put("c", "1")))},
		{"CL-2 CL-3 CL-6 members that do not exist", []step{req("upkeep", &pb.MemberAddRequest{PeerURLs: []string{"x"}}), req("upkeep", &pb.MemberAddRequest{}), req("upkeep", &pb.MemberRemoveRequest{ID: 5}),
			req("upkeep", &pb.MemberPromoteRequest{ID: 5}), req("upkeep", &pb.MemberUpdateRequest{ID: 5}), req("upkeep", &pb.MoveLeaderRequest{TargetID: 5})}},
		{"CL-1 HDR-4 the members", []step{req("upkeep", &pb.MemberListRequest{}), req("upkeep", &pb.MemberListRequest{Linearizable: true})}},
		{"CL-2 CL-3 CL-4 a learner comes and goes", []step{req("upkeep", &pb.MemberAddRequest{IsLearner: true, PeerURLs: []string{"http://127.0.0.1:1"}}),
			req("upkeep", &pb.MemberListRequest{Linearizable: true}), {kind: "pause"},
			req("upkeep", &pb.MemberAddRequest{IsLearner: true, PeerURLs: []string{"http://127.0.0.1:1"}}),
			req("upkeep", &pb.MemberAddRequest{IsLearner: true, PeerURLs: []string{"http://127.0.0.1:2"}}), req("upkeep", &pb.MoveLeaderRequest{TargetID: uint64(slot)}),
			req("upkeep", &pb.MemberPromoteRequest{ID: uint64(slot)}), req("upkeep", &pb.MemberUpdateRequest{ID: uint64(slot), PeerURLs: []string{"http://127.0.0.1:3"}}),
			// This learner is not updated without addresses, because that would crash etcd.
			req("upkeep", &pb.MemberRemoveRequest{ID: uint64(slot)}), req("upkeep", &pb.MemberRemoveRequest{ID: uint64(slot)}),
			req("upkeep", &pb.MemberPromoteRequest{ID: uint64(slot)}), req("upkeep", &pb.MemberListRequest{Linearizable: true})}},
		{"CL-2 CL-4 a learner on sockets", []step{req("upkeep", &pb.MemberAddRequest{IsLearner: true, PeerURLs: []string{"unix:///tmp/learner", "unixs://learner:1"}}),
			req("upkeep", &pb.MemberRemoveRequest{ID: uint64(slot)})}},
		{"CL-3 CL-6 the only member", []step{req("upkeep", &pb.MoveLeaderRequest{TargetID: uint64(self)}), req("upkeep", &pb.MemberPromoteRequest{ID: uint64(self)}),
			req("upkeep", &pb.MemberRemoveRequest{ID: uint64(self)}), req("upkeep", &pb.MemberListRequest{Linearizable: true})}},
		{"GW-1 every path is served and refuses an invalid body", []step{{kind: "no JSON"}}},
		{"SRV-1 calls that break a rule of gRPC", []step{{kind: "broken calls"}}},
		{"LM-1 requests that are too large", []step{sized(1_572_000), sized(1_573_000), sized(2_097_152), sized(3_000_000)}},
		{"LE-1 LE-2 contending without waiting", []step{grant(1, 100), grant(-4, 100), contendStep(&lockpb.LockRequest{Name: k, Lease: 1}), contendStep(&lockpb.LockRequest{Name: k, Lease: 1}),
			contendStep(&lockpb.UnlockRequest{Key: []byte("k/1")}), contendStep(&lockpb.LockRequest{Name: k, Lease: -4}), contendStep(&lockpb.UnlockRequest{}), contendStep(&lockpb.LockRequest{Lease: 1}),
			contendStep(&lockpb.LockRequest{Name: k, Lease: 99}), contendStep(&electionpb.CampaignRequest{Name: []byte("e"), Lease: -4, Value: k}), contendStep(&electionpb.LeaderRequest{Name: []byte("e")}),
			contendStep(&electionpb.CampaignRequest{Name: []byte("e"), Lease: -4, Value: whole}), contendStep(&electionpb.LeaderRequest{Name: []byte("e")}), req("observe", &electionpb.LeaderRequest{Name: []byte("e")}),
			contendStep(&electionpb.ProclaimRequest{Leader: &electionpb.LeaderKey{Name: []byte("e"), Key: []byte("e/-4"), Lease: -4, Rev: -1}, Value: k}),
			contendStep(&electionpb.ResignRequest{Leader: &electionpb.LeaderKey{Name: []byte("e"), Key: []byte("e/-4"), Lease: -4, Rev: -1}}), contendStep(&electionpb.LeaderRequest{Name: []byte("e")})}},
		{"LE-2 a failed proclaim is followed by a resign", []step{put("e/1", "somebody's"), contendStep(&electionpb.CampaignRequest{Name: []byte("e"), Lease: 1, Value: k}),
			contendStep(&electionpb.LeaderRequest{Name: []byte("e")}), put("e/1", "again"), grant(1, 100), contendStep(&electionpb.CampaignRequest{Name: []byte("e"), Lease: 1, Value: k}),
			contendStep(&electionpb.LeaderRequest{Name: []byte("e")})}},
		{"LE-1 locks", []step{grant(1, 100), grant(2, 100), lock("locks")}},
		{"LE-2 elections", []step{grant(1, 100), grant(2, 100), lock("elections")}},
	}
}

func alarm(action pb.AlarmRequest_AlarmAction, kind pb.AlarmType) step {
	return req("alarm", &pb.AlarmRequest{Action: action, MemberID: 1, Alarm: kind})
}

func big(key string) step {
	return req("put", &pb.PutRequest{Key: []byte(key), Value: make([]byte, 1_000_000)})
}

func rangeOps(count int) (all []*pb.RequestOp) {
	for range count {
		all = append(all, rangeOp(&pb.RangeRequest{Key: k}))
	}
	return all
}

// playCases runs all named cases on one pair, and prints those that fail. After a failure, it starts fresh servers.
func playCases(fresh func() (*pair, error)) (played, failed int) {
	var p *pair
	for _, c := range cases() {
		if p == nil {
			var err error
			if p, err = fresh(); err != nil {
				fmt.Printf("cannot start the servers: %v\n", err)
				return played, failed + 1
			}
		}
		played++
		if _, err := play(p, c.steps, nil); err != nil {
			failed++
			fmt.Printf("case %q fails at %v\n", c.name, err)
			p.stop()
			p = nil
		}
	}
	if p != nil {
		p.stop()
	}
	return played, failed
}
