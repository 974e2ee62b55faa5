package main

import (
	"context"
	"fmt"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	electionpb "go.etcd.io/etcd/server/v3/etcdserver/api/v3election/v3electionpb"
	lockpb "go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"
)

// expectSame is like `compare`, but returns only the error.
func (r *run) expectSame(about string, ask func(context.Context, *side) (proto.Message, error)) error {
	_, err := r.compare(about, ask)
	return err
}

// lock runs two contenders, with leases 1 and 2, for a lock or in an election.
func (r *run) lock(s step) error {
	if string(s.msg.(*pb.PutRequest).Key) == "elections" {
		return r.elect()
	}
	name := []byte("lock")
	take := func(lease int64) func(context.Context, *side) (proto.Message, error) {
		return func(ctx context.Context, s *side) (proto.Message, error) {
			return s.lock.Lock(ctx, &lockpb.LockRequest{Name: name, Lease: lease})
		}
	}
	if err := r.expectSame("a free lock", take(1)); err != nil {
		return err
	}
	if err := r.expectSame("a lock that the client holds already", take(1)); err != nil {
		return err
	}
	second := make(chan error, 1)
	go func() { second <- r.expectSame("a lock after waiting", take(2)) }()
	if err := r.contenders("lock/", 2); err != nil {
		return err
	}
	if err := r.expectSame("giving up the lock", func(ctx context.Context, s *side) (proto.Message, error) {
		return s.lock.Unlock(ctx, &lockpb.UnlockRequest{Key: []byte("lock/1")})
	}); err != nil {
		return err
	}
	if err := <-second; err != nil {
		return err
	}
	if err := r.expectSame("a lock on a lease that does not exist", take(99)); err != nil {
		return err
	}
	if err := r.expectSame("giving up a lock that does not exist", func(ctx context.Context, s *side) (proto.Message, error) {
		return s.lock.Unlock(ctx, &lockpb.UnlockRequest{Key: []byte("lock/1")})
	}); err != nil {
		return err
	}
	return r.expectSame("a lock without a lease gets one of its own", func(ctx context.Context, s *side) (proto.Message, error) {
		locked, err := s.lock.Lock(ctx, &lockpb.LockRequest{Name: []byte("own")})
		if err != nil {
			return nil, err
		}
		var lease int64
		if _, err := fmt.Sscanf(string(locked.Key), "own/%x", &lease); err != nil {
			return nil, fmt.Errorf("the key is %q: %w", locked.Key, err)
		}
		left, err := s.lease.LeaseTimeToLive(ctx, &pb.LeaseTimeToLiveRequest{ID: lease, Keys: true})
		if err != nil || left.GrantedTTL != 60 || len(left.Keys) != 1 || string(left.Keys[0]) != string(locked.Key) {
			return nil, fmt.Errorf("the lock's lease is %v (%w)", left, err)
		}
		// The key has a different name on each side, so it is not compared.
		for _, st := range r.all {
			st.mu.Lock()
			st.hidden = append(st.hidden, string(locked.Key))
			st.mu.Unlock()
		}
		return s.lease.LeaseRevoke(ctx, &pb.LeaseRevokeRequest{ID: lease})
	})
}

// contenders waits until both sides have count keys under the prefix.
func (r *run) contenders(prefix string, count int64) error {
	end := []byte(prefix)
	end[len(end)-1]++
	for _, s := range r.p.sides() {
		for deadline := time.Now().Add(timeout); ; time.Sleep(time.Millisecond) {
			ctx, cancel := context.WithTimeout(context.Background(), timeout)
			found, err := s.kv.Range(ctx, &pb.RangeRequest{Key: []byte(prefix), RangeEnd: end, CountOnly: true})
			cancel()
			if err != nil {
				return err
			}
			if found.Count == count {
				break
			}
			if time.Now().After(deadline) {
				return fmt.Errorf("%s has %d contenders instead of %d", s.name, found.Count, count)
			}
		}
	}
	return nil
}

func (r *run) elect() error {
	name := []byte("lead")
	leader := func(ctx context.Context, s *side) (proto.Message, error) {
		return s.election.Leader(ctx, &electionpb.LeaderRequest{Name: name})
	}
	if err := r.expectSame("no leader", leader); err != nil {
		return err
	}
	nextLeader, err := r.observe(name)
	if err != nil {
		return err
	}
	keys := map[*side]*electionpb.LeaderKey{}
	campaign := func(lease int64, value string) error {
		won := map[*side]*electionpb.LeaderKey{r.p.etcd: {}, r.p.subject: {}}
		err := r.expectSame("winning", func(ctx context.Context, s *side) (proto.Message, error) {
			answer, err := s.election.Campaign(ctx, &electionpb.CampaignRequest{Name: name, Lease: lease, Value: []byte(value)})
			if err == nil {
				proto.Merge(won[s], answer.Leader)
			}
			return answer, err
		})
		for side, key := range won {
			keys[side] = key
		}
		return err
	}
	if err := campaign(1, "one"); err != nil {
		return err
	}
	if err := r.expectSame("the first candidate leads", leader); err != nil {
		return err
	}
	if err := r.expectSame("observing the first leader", nextLeader); err != nil {
		return err
	}
	first := map[*side]*electionpb.LeaderKey{}
	for side, key := range keys {
		first[side] = key
	}
	second := make(chan error, 1)
	go func() { second <- campaign(2, "two") }()
	if err := r.contenders("lead/", 2); err != nil {
		return err
	}
	r.revision += 1
	proclaim := func(value string) func(context.Context, *side) (proto.Message, error) {
		return func(ctx context.Context, s *side) (proto.Message, error) {
			return s.election.Proclaim(ctx, &electionpb.ProclaimRequest{Leader: first[s], Value: []byte(value)})
		}
	}
	if err := r.expectSame("proclaiming", proclaim("uno")); err != nil {
		return err
	}
	if err := r.expectSame("the leader after a proclaim", leader); err != nil {
		return err
	}
	if err := r.expectSame("observing the proclaimed value", nextLeader); err != nil {
		return err
	}
	resign := func(ctx context.Context, s *side) (proto.Message, error) {
		return s.election.Resign(ctx, &electionpb.ResignRequest{Leader: first[s]})
	}
	if err := r.expectSame("resigning", resign); err != nil {
		return err
	}
	if err := <-second; err != nil {
		return err
	}
	if err := r.expectSame("the second candidate leads", leader); err != nil {
		return err
	}
	if err := r.expectSame("observing the second leader", nextLeader); err != nil {
		return err
	}
	if err := r.expectSame("proclaiming without leading", proclaim("again")); err != nil {
		return err
	}
	if err := r.expectSame("resigning without leading", resign); err != nil {
		return err
	}
	if err := r.expectSame("proclaiming without a leader key", func(ctx context.Context, s *side) (proto.Message, error) {
		return s.election.Proclaim(ctx, &electionpb.ProclaimRequest{})
	}); err != nil {
		return err
	}
	return r.expectSame("resigning without a leader key", func(ctx context.Context, s *side) (proto.Message, error) {
		return s.election.Resign(ctx, &electionpb.ResignRequest{})
	})
}

// observe watches an election on both sides. It returns a function that receives the next leader from a side.
func (r *run) observe(name []byte) (func(context.Context, *side) (proto.Message, error), error) {
	observers := map[*side]electionpb.Election_ObserveClient{}
	for _, s := range r.p.sides() {
		calls, err := s.election.Observe(r.observing, &electionpb.LeaderRequest{Name: name})
		if err != nil {
			return nil, err
		}
		observers[s] = calls
	}
	return func(ctx context.Context, s *side) (proto.Message, error) {
		next := make(chan answer, 1)
		go func() {
			msg, err := observers[s].Recv()
			next <- answer{msg, err}
		}()
		select {
		case leader := <-next:
			return leader.msg, leader.err
		case <-ctx.Done():
			return nil, fmt.Errorf("%s sends no leader", s.name)
		}
	}, nil
}

// contend sends a lock or election request that can be answered at once. It skips steps that would have to wait,
// because the named cases test waiting.
func (r *run) contend(st step) error {
	ask := st
	switch m := st.msg.(type) {
	case *lockpb.LockRequest:
		if waits, err := r.waits(m.Name, m.Lease); err != nil || waits {
			return err
		}
	case *electionpb.CampaignRequest:
		if waits, err := r.waits(m.Name, m.Lease); err != nil || waits {
			return err
		}
	case *electionpb.ProclaimRequest:
		leader, err := r.withRevision(m.Leader)
		if err != nil {
			return err
		}
		ask.msg = &electionpb.ProclaimRequest{Leader: leader, Value: m.Value}
	case *electionpb.ResignRequest:
		leader, err := r.withRevision(m.Leader)
		if err != nil {
			return err
		}
		ask.msg = &electionpb.ResignRequest{Leader: leader}
	}
	if err := r.expectSame("the answer", func(ctx context.Context, s *side) (proto.Message, error) {
		return call(ctx, s, ask, ask.msg)
	}); err != nil {
		return err
	}
	// Compare the revision separately, because a Campaign that only updates the leader's value is answered with the
	// revision from before that update.
	return r.expectSame("the revision", func(ctx context.Context, s *side) (proto.Message, error) {
		return s.kv.Range(ctx, &pb.RangeRequest{Key: []byte("a"), CountOnly: true})
	})
}

// under returns the keys that etcd has under a name.
func (r *run) under(name []byte) ([]*mvccpb.KeyValue, error) {
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()
	prefix := append(slices.Clone(name), '/')
	end := append(slices.Clone(name), '/'+1)
	found, err := r.p.etcd.kv.Range(ctx, &pb.RangeRequest{Key: prefix, RangeEnd: end})
	if err != nil {
		return nil, err
	}
	return found.Kvs, nil
}

func (r *run) waits(name []byte, lease int64) (bool, error) {
	held, err := r.under(name)
	own := fmt.Sprintf("%s/%x", name, lease)
	return slices.ContainsFunc(held, func(kv *mvccpb.KeyValue) bool { return string(kv.Key) != own }), err
}

// withRevision fills in the revision of the leader key, if the step did not specify it.
func (r *run) withRevision(leader *electionpb.LeaderKey) (*electionpb.LeaderKey, error) {
	if leader == nil || leader.Rev >= 0 {
		return leader, nil
	}
	held, err := r.under(leader.Name)
	if err != nil {
		return nil, err
	}
	leader = proto.Clone(leader).(*electionpb.LeaderKey)
	leader.Rev = 0
	for _, kv := range held {
		if string(kv.Key) == string(leader.Key) {
			leader.Rev = kv.CreateRevision
		}
	}
	return leader, nil
}

// expire waits until a key has expired with its lease, on both sides.
func (r *run) expire(key []byte) error {
	for _, s := range r.p.sides() {
		for deadline := time.Now().Add(timeout); ; time.Sleep(10 * time.Millisecond) {
			ctx, cancel := context.WithTimeout(context.Background(), timeout)
			found, err := s.kv.Range(ctx, &pb.RangeRequest{Key: key})
			cancel()
			if err != nil {
				return err
			}
			if found.Count == 0 {
				break
			}
			if time.Now().After(deadline) {
				return fmt.Errorf("%s keeps %q", s.name, key)
			}
		}
	}
	return r.expectSame("the keys after the expiry", func(ctx context.Context, s *side) (proto.Message, error) {
		return s.kv.Range(ctx, &pb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}})
	})
}
