package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"slices"
	"sort"
	"strings"
	"sync"
	"time"

	"google.golang.org/protobuf/proto"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	electionpb "go.etcd.io/etcd/server/v3/etcdserver/api/v3election/v3electionpb"
	lockpb "go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"
)

const streams = 2

// Deleting lastKey is the last change before a sequence begins.
var lastKey = []byte("reset")

// A run plays one sequence on a pair.
type run struct {
	p *pair
	// The revision at the start of the sequence, the current revision and the compact revision. Equal on both sides.
	base, revision, compacted int64
	// A stream that watches all keys, and the streams of the sequence. Each exists once per side.
	all      [2]*stream
	open     [streams][2]*stream
	watchers []*watcher
	// Watchers that a compaction ended, by stream and id. The client can still cancel each of them once.
	dead map[[2]int64]bool
	// The context of calls that observe elections: it ends with the run.
	observing     context.Context
	stopObserving context.CancelFunc
	steps         int
	events        int
	trace         io.Writer
}

// play plays a sequence from a clean start. The error is the first difference.
func play(p *pair, sequence []step, trace io.Writer) (r *run, err error) {
	r = &run{p: p, trace: trace, dead: map[[2]int64]bool{}}
	r.observing, r.stopObserving = context.WithCancel(context.Background())
	defer r.close()
	if err := r.reset(); err != nil {
		return r, fmt.Errorf("before the first step: %w", err)
	}
	for i, s := range sequence {
		r.steps++
		if r.trace != nil {
			fmt.Fprintf(r.trace, "  %3d  revision %d  %v\n", i+1, r.revision-r.base, s)
		}
		if err := r.take(s); err != nil {
			return r, fmt.Errorf("step %d: %v\n    %w", i+1, s, err)
		}
	}
	if err := r.settle(); err != nil {
		return r, fmt.Errorf("at the end: %w", err)
	}
	return r, nil
}

// both sends a request to both sides at once.
func (r *run) both(ask func(context.Context, *side) (proto.Message, error)) (etcd, subject answer) {
	var answers [2]answer
	var wait sync.WaitGroup
	for i, s := range r.p.sides() {
		wait.Add(1)
		go func() {
			defer wait.Done()
			ctx, cancel := context.WithTimeout(context.Background(), timeout)
			defer cancel()
			answers[i].msg, answers[i].err = ask(ctx, s)
		}()
	}
	wait.Wait()
	return answers[0], answers[1]
}

// compare sends a request to both sides, and returns an error if their answers differ.
func (r *run) compare(about string, ask func(context.Context, *side) (proto.Message, error)) (answer, error) {
	etcd, subject := r.both(ask)
	if err := differ(about, r.p.etcd.normalized(etcd), r.p.subject.normalized(subject)); err != nil {
		return etcd, err
	}
	if msg, ok := etcd.msg.(withHeader); ok && etcd.err == nil && msg.GetHeader() != nil {
		r.revision = max(r.revision, msg.GetHeader().Revision)
	}
	return etcd, nil
}

// reset deletes what earlier sequences left: keys, leases, alarms, users and old revisions.
func (r *run) reset() error {
	everything := []byte{0}
	if r.p.hasUsers {
		for _, s := range r.p.sides() {
			ctx, cancel := context.WithTimeout(context.Background(), timeout)
			defer cancel()
			if err := s.removeUsers(ctx); err != nil {
				return err
			}
		}
		r.p.hasUsers = false
	}
	for _, s := range r.p.sides() {
		ctx, cancel := context.WithTimeout(context.Background(), timeout)
		defer cancel()
		alarms, err := s.maintenance.Alarm(ctx, &pb.AlarmRequest{Action: pb.AlarmRequest_GET})
		if err != nil {
			return err
		}
		for _, alarm := range alarms.Alarms {
			off := &pb.AlarmRequest{Action: pb.AlarmRequest_DEACTIVATE, MemberID: alarm.MemberID, Alarm: alarm.Alarm}
			if _, err := s.maintenance.Alarm(ctx, off); err != nil {
				return err
			}
		}
	}
	// Put a key, so that there is something to delete and to compact.
	if _, err := r.compare("a put", func(ctx context.Context, s *side) (proto.Message, error) {
		return s.kv.Put(ctx, &pb.PutRequest{Key: []byte("reset")})
	}); err != nil {
		return err
	}
	if _, err := r.compare("deleting everything", func(ctx context.Context, s *side) (proto.Message, error) {
		return s.kv.DeleteRange(ctx, &pb.DeleteRangeRequest{Key: everything, RangeEnd: everything})
	}); err != nil {
		return err
	}
	// Put and delete one more key, so that the deletion of the earlier sequences' keys lies below the compact revision.
	// A watch that starts at the compact revision then always receives the same events.
	for _, message := range []proto.Message{&pb.PutRequest{Key: lastKey}, &pb.DeleteRangeRequest{Key: lastKey}} {
		if _, err := r.compare("a last key", func(ctx context.Context, s *side) (proto.Message, error) {
			return call(ctx, s, step{}, message)
		}); err != nil {
			return err
		}
	}
	for _, s := range r.p.sides() {
		ctx, cancel := context.WithTimeout(context.Background(), timeout)
		defer cancel()
		leases, err := s.lease.LeaseLeases(ctx, &pb.LeaseLeasesRequest{})
		if err != nil {
			return err
		}
		for _, lease := range leases.Leases {
			if _, err := s.lease.LeaseRevoke(ctx, &pb.LeaseRevokeRequest{ID: lease.ID}); err != nil {
				return err
			}
		}
		clear(s.chosen)
		clear(s.numbers)
	}
	r.base = r.revision
	if _, err := r.compare("compacting everything", func(ctx context.Context, s *side) (proto.Message, error) {
		return s.kv.Compact(ctx, &pb.CompactionRequest{Revision: r.base})
	}); err != nil {
		return err
	}
	r.compacted, r.p.hashed[r.base] = r.base, true
	for i, s := range r.p.sides() {
		st, err := openStream(s, "")
		if err != nil {
			return err
		}
		r.all[i] = st
		create := &pb.WatchCreateRequest{Key: everything, RangeEnd: everything, PrevKv: true}
		if err := st.send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: create}}); err != nil {
			return err
		}
		if _, err := st.control(); err != nil {
			return err
		}
	}
	return nil
}

func (r *run) close() {
	r.stopObserving()
	for _, st := range append([]*stream{r.all[0], r.all[1]}, slices.Concat(r.open[0][:], r.open[1][:])...) {
		if st != nil {
			st.cancel()
		}
	}
}

func (r *run) take(s step) error {
	switch s.kind {
	case "watch":
		return r.create(s)
	case "cancel":
		return r.cancel(s)
	case "progress":
		return r.askProgress(s.stream, s.user)
	case "lock":
		return r.lock(s)
	case "pause":
		// Wait for the next second, because etcd may derive an id from the current time in seconds.
		time.Sleep(1100 * time.Millisecond)
		return nil
	case "expire":
		return r.expire(s.msg.(*pb.RangeRequest).Key)
	case "contend":
		return r.contend(s)
	case "broken calls":
		return r.refused(overHTTP2, brokenCalls())
	case "no JSON":
		return r.refused(http.DefaultClient, withoutJSON())
	}
	if s.kind == "compact" || s.kind == "sync" {
		// Let all watchers catch up first, because a compaction drops the events that a watcher has not received yet,
		// and those may differ between the sides.
		if err := r.sync(); err != nil {
			return err
		}
		r.awaitSynced()
	}
	if s.kind == "sync" {
		return nil
	}
	if hash, ok := s.msg.(*pb.HashKVRequest); ok {
		at := resolved(hash, r.revision, r.p.etcd).Revision
		if r.p.hashed[at] || (at == 0 && r.p.hashed[r.revision]) {
			return nil
		}
	}
	r.p.hasUsers = r.p.hasUsers || s.kind == "auth"
	got, err := r.compare("the answer", func(ctx context.Context, side *side) (proto.Message, error) {
		return call(side.as(ctx, s.user), side, s, resolved(s.msg, r.revision, side))
	})
	if err == nil && s.kind == "compact" && got.err == nil {
		r.compacted = resolved(s.msg.(*pb.CompactionRequest), r.revision, r.p.etcd).Revision
		r.p.hashed[r.compacted] = true
	}
	return err
}

// call sends one request to one side.
func call(ctx context.Context, s *side, st step, msg proto.Message) (proto.Message, error) {
	switch m := msg.(type) {
	case *pb.RangeRequest:
		var answer *pb.RangeResponse
		var err error
		if st.kind == "stream" {
			answer, err = rangeStream(ctx, s, m)
		} else {
			answer, err = s.kv.Range(ctx, m)
		}
		hideKeysOnlyLeases(m, answer)
		return answer, err
	case *pb.PutRequest:
		return s.kv.Put(ctx, m)
	case *pb.DeleteRangeRequest:
		return s.kv.DeleteRange(ctx, m)
	case *pb.TxnRequest:
		answer, err := s.kv.Txn(ctx, m)
		hideKeysOnlyLeasesInTxn(m, answer)
		return answer, err
	case *pb.CompactionRequest:
		return s.kv.Compact(ctx, m)
	case *pb.LeaseGrantRequest:
		answer, err := s.lease.LeaseGrant(ctx, m)
		if err == nil && m.ID == 0 {
			if answer.ID <= 0 {
				return nil, fmt.Errorf("the server chose the lease id %d", answer.ID)
			}
			s.chosen[slot+int64(st.stream)] = answer.ID
			s.numbers[answer.ID] = slot + int64(len(s.numbers))
		}
		return answer, err
	case *pb.LeaseRevokeRequest:
		return s.lease.LeaseRevoke(ctx, m)
	case *pb.LeaseKeepAliveRequest:
		return keepAlive(ctx, s, m)
	case *pb.LeaseTimeToLiveRequest:
		answer, err := s.lease.LeaseTimeToLive(ctx, m)
		if err == nil && answer.GrantedTTL > 0 {
			// The remaining time depends on the speed of the test, so only its bounds are checked.
			if answer.TTL > answer.GrantedTTL || answer.TTL < answer.GrantedTTL-30 {
				return nil, fmt.Errorf("%d of %d seconds are left", answer.TTL, answer.GrantedTTL)
			}
			if st.kind == "left" && answer.TTL == answer.GrantedTTL {
				return nil, fmt.Errorf("all of %d seconds are left", answer.TTL)
			}
			answer.TTL = answer.GrantedTTL
			sort.Slice(answer.Keys, func(i, j int) bool { return string(answer.Keys[i]) < string(answer.Keys[j]) })
		}
		return answer, err
	case *pb.LeaseLeasesRequest:
		answer, err := s.lease.LeaseLeases(ctx, m)
		if err == nil && st.user != "" && st.user != root {
			// An adapter shows leases without keys only to root (LS-6), so compare only whether the call is permitted.
			answer.Leases = nil
		}
		if err == nil && st.kind != "by end" {
			// Sort the leases, because those that expire at the same time have no defined order.
			s.numberChosenIDs(answer)
			sort.Slice(answer.Leases, func(i, j int) bool { return answer.Leases[i].ID < answer.Leases[j].ID })
		}
		return answer, err
	case *pb.HashKVRequest:
		return s.maintenance.HashKV(ctx, m)
	case *pb.AlarmRequest:
		answer, err := s.maintenance.Alarm(ctx, m)
		if err == nil {
			// Sort the alarms, because they come from a map.
			sort.Slice(answer.Alarms, func(i, j int) bool {
				a, b := answer.Alarms[i], answer.Alarms[j]
				return a.MemberID < b.MemberID || a.MemberID == b.MemberID && a.Alarm < b.Alarm
			})
		}
		return answer, err
	case *pb.HashRequest:
		answer, err := s.maintenance.Hash(ctx, m)
		if err == nil {
			// Ignore the hash, because it covers etcd's database file, which an adapter does not have.
			answer.Hash = 0
		}
		return answer, err
	case *pb.StatusRequest:
		return memberStatus(ctx, s, m)
	case *pb.MemberListRequest:
		answer, err := s.cluster.MemberList(ctx, m)
		if err == nil {
			err = reachable(s, answer)
		}
		return answer, err
	case *lockpb.LockRequest:
		return s.lock.Lock(ctx, m)
	case *lockpb.UnlockRequest:
		return s.lock.Unlock(ctx, m)
	case *electionpb.CampaignRequest:
		return s.election.Campaign(ctx, m)
	case *electionpb.ProclaimRequest:
		return s.election.Proclaim(ctx, m)
	case *electionpb.ResignRequest:
		return s.election.Resign(ctx, m)
	case *electionpb.LeaderRequest:
		if st.kind == "contend" {
			return s.election.Leader(ctx, m)
		}
		calls, err := s.election.Observe(ctx, m)
		if err != nil {
			return nil, err
		}
		return calls.Recv()
	case *pb.DowngradeRequest:
		return s.maintenance.Downgrade(ctx, m)
	case *pb.MoveLeaderRequest:
		return s.maintenance.MoveLeader(ctx, m)
	case *pb.DefragmentRequest:
		return s.maintenance.Defragment(ctx, m)
	case *pb.MemberRemoveRequest:
		answer, err := s.cluster.MemberRemove(ctx, m)
		if err == nil {
			err = s.hideOwnMember(answer.Members)
		}
		return answer, err
	case *pb.MemberPromoteRequest:
		return s.cluster.MemberPromote(ctx, m)
	case *pb.MemberUpdateRequest:
		answer, err := s.cluster.MemberUpdate(ctx, m)
		if err == nil {
			err = s.hideOwnMember(answer.Members)
		}
		return answer, err
	case *pb.MemberAddRequest:
		answer, err := s.cluster.MemberAdd(ctx, m)
		if err == nil {
			s.chosen[slot+int64(st.stream)] = int64(answer.Member.ID)
			s.numbers[int64(answer.Member.ID)] = slot + int64(len(s.numbers))
			err = s.hideOwnMember(answer.Members)
		}
		return answer, err
	}
	answer, err := callAuth(ctx, s, msg)
	if errors.Is(err, errNoAuth) {
		return nil, fmt.Errorf("no such step: %v", st)
	}
	return answer, err
}

// rangeStream joins the pieces, and checks that only the last one has a header.
func rangeStream(ctx context.Context, s *side, m *pb.RangeRequest) (*pb.RangeResponse, error) {
	calls, err := s.kv.RangeStream(ctx, m)
	if err != nil {
		return nil, err
	}
	whole := &pb.RangeResponse{}
	for {
		piece, err := calls.Recv()
		if errors.Is(err, io.EOF) {
			if whole.Header == nil {
				return nil, fmt.Errorf("a stream that ends without a header: %v", text(whole))
			}
			return whole, nil
		}
		if err != nil {
			return nil, err
		}
		if whole.Header != nil {
			return nil, fmt.Errorf("a piece before the last has a header")
		}
		proto.Merge(whole, piece.RangeResponse)
	}
}

func keepAlive(ctx context.Context, s *side, m *pb.LeaseKeepAliveRequest) (proto.Message, error) {
	calls, err := s.lease.LeaseKeepAlive(ctx)
	if err != nil {
		return nil, err
	}
	defer calls.CloseSend()
	if err := calls.Send(m); err != nil {
		return nil, err
	}
	return calls.Recv()
}

// pairOf returns a watch stream for each side. The streams belong to the user whose step opens them.
func (r *run) pairOf(number int, user string) (*[2]*stream, error) {
	number %= streams
	for i, s := range r.p.sides() {
		if r.open[number][i] == nil {
			st, err := openStream(s, user)
			if err != nil {
				return nil, err
			}
			r.open[number][i] = st
		}
	}
	return &r.open[number], nil
}

// exchange sends a watch request, if there is one, and compares the next answers.
func (r *run) exchange(pair *[2]*stream, request *pb.WatchRequest) (*pb.WatchResponse, error) {
	if request != nil {
		for _, st := range pair {
			if err := st.send(request); err != nil {
				return nil, err
			}
		}
	}
	first, err := pair[0].control()
	if err != nil {
		return nil, err
	}
	second, err := pair[1].control()
	if err != nil {
		return nil, err
	}
	about := "the answer to a watch request"
	return first, differ(about, r.p.etcd.normalized(answer{msg: first}), r.p.subject.normalized(answer{msg: second}))
}

func (r *run) create(s step) error {
	pair, err := r.pairOf(s.stream, s.user)
	if err != nil {
		return err
	}
	request := resolved(s.msg.(*pb.WatchCreateRequest), r.revision, r.p.etcd)
	union := &pb.WatchRequest_CreateRequest{CreateRequest: request}
	created, err := r.exchange(pair, &pb.WatchRequest{RequestUnion: union})
	if err != nil || created.Canceled {
		return err
	}
	from := request.StartRevision
	if from == 0 {
		from = created.Header.Revision + 1
	}
	if from < r.compacted {
		r.dead[[2]int64{int64(s.stream % streams), created.WatchId}] = true
		_, err := r.exchange(pair, nil)
		return err
	}
	late := from <= created.Header.Revision
	r.watchers = append(r.watchers, &watcher{s.stream % streams, created.WatchId, request, from, late})
	return nil
}

func (r *run) cancel(s step) error {
	if err := r.sync(); err != nil {
		return err
	}
	pair, err := r.pairOf(s.stream, s.user)
	if err != nil {
		return err
	}
	id := s.msg.(*pb.WatchCancelRequest).WatchId
	known := slices.IndexFunc(r.watchers, func(w *watcher) bool { return w.stream == s.stream%streams && w.id == id })
	request := &pb.WatchRequest{RequestUnion: &pb.WatchRequest_CancelRequest{CancelRequest: s.msg.(*pb.WatchCancelRequest)}}
	if dead := [2]int64{int64(s.stream % streams), id}; r.dead[dead] {
		delete(r.dead, dead)
		_, err = r.exchange(pair, request)
		return err
	}
	if known < 0 {
		// Neither side should answer the cancellation of an unknown watcher. If one does, a later comparison fails.
		for _, st := range pair {
			if err := st.send(request); err != nil {
				return err
			}
		}
		return nil
	}
	r.watchers = slices.Delete(r.watchers, known, known+1)
	_, err = r.exchange(pair, request)
	return err
}

func (r *run) askProgress(number int, user string) error {
	if err := r.sync(); err != nil {
		return err
	}
	pair, err := r.pairOf(number, user)
	if err != nil {
		return err
	}
	request := &pb.WatchRequest{RequestUnion: &pb.WatchRequest_ProgressRequest{ProgressRequest: &pb.WatchProgressRequest{}}}
	for dead := range r.dead {
		if dead[0] == int64(number%streams) {
			// Skip a stream with a compacted watcher. etcd sends it no progress until the client also cancels the
			// watcher, whereas an adapter does send progress.
			return nil
		}
	}
	expected, watched := true, false
	for _, w := range r.watchers {
		if w.stream == number%streams {
			watched = true
			expected = expected && w.request.StartRevision <= r.revision
		}
	}
	if !watched {
		expected = false
	}
	for _, st := range pair {
		st.mu.Lock()
		st.progress = nil
		st.mu.Unlock()
		if !expected {
			if err := st.send(request); err != nil {
				return err
			}
			continue
		}
		// A server drops the request while a watcher is behind, and etcd's watchers may be behind for a while.
		var revisions []int64
		deadline := time.Now().Add(timeout)
		for len(revisions) == 0 && time.Now().Before(deadline) {
			if err := st.send(request); err != nil {
				return err
			}
			_ = st.wait("progress", 50*time.Millisecond, func() bool { revisions = st.progress; return len(revisions) > 0 })
		}
		if len(revisions) == 0 || revisions[0] != r.revision {
			return fmt.Errorf("%s sends progress %v at revision %d", st.side.name, revisions, r.revision)
		}
	}
	if !expected {
		// A wrong progress response needs a moment to arrive.
		time.Sleep(5 * time.Millisecond)
		for _, st := range pair {
			st.mu.Lock()
			revisions := st.progress
			st.mu.Unlock()
			if len(revisions) > 0 {
				return fmt.Errorf("%s sends progress %v to a stream that must get none", st.side.name, revisions)
			}
		}
	}
	return nil
}

// sync waits until every watcher has received all of its events, and compares them.
func (r *run) sync() error {
	if err := r.history(); err != nil {
		return err
	}
	r.all[0].mu.Lock()
	history := r.all[0].events[0]
	r.all[0].mu.Unlock()
	for _, w := range r.watchers {
		pair := r.open[w.stream]
		expected := w.countEvents(history)
		if w.from == r.base && w.covers(lastKey) && !w.drops(mvccpb.Event_DELETE) {
			expected++
		}
		for i := range pair {
			// A watcher that starts at the compacted revision may get fewer events, because etcd keeps only one change
			// per key of that revision.
			enough := func() bool { return len(pair[i].events[w.id]) >= expected }
			limit := timeout
			if w.from == r.compacted {
				limit = 500 * time.Millisecond
			}
			if err := pair[i].wait(fmt.Sprintf("%d events to watcher %d", expected, w.id), limit, enough); err != nil && w.from != r.compacted {
				about := fmt.Sprintf("%v; watcher %d of stream %d from %d {%s}", err, w.id, w.stream, w.from, text(w.request))
				return &difference{about, pair[0].eventsOf(w.id), pair[1].eventsOf(w.id)}
			}
		}
		about := fmt.Sprintf("the events of watcher %d of stream %d {%s}", w.id, w.stream, text(w.request))
		if err := differ(about, pair[0].eventsOf(w.id), pair[1].eventsOf(w.id)); err != nil {
			return err
		}
	}
	return nil
}

// history waits until the streams that watch all keys have received all events, and compares them.
func (r *run) history() error {
	for _, st := range r.all {
		if err := st.wait(fmt.Sprintf("the events up to revision %d", r.revision), timeout, func() bool {
			events := st.events[0]
			return r.revision == r.base || len(events) > 0 && events[len(events)-1].Kv.ModRevision >= r.revision
		}); err != nil {
			return err
		}
	}
	return differ("all events", r.all[0].eventsOf(0), r.all[1].eventsOf(0))
}

// settle cancels all watchers, and checks that no side sent unrequested messages.
func (r *run) settle() error {
	if err := r.sync(); err != nil {
		return err
	}
	r.events = r.all[0].count(0)
	for _, w := range slices.Clone(r.watchers) {
		r.events += r.open[w.stream][0].count(w.id)
		if err := r.cancel(step{kind: "cancel", stream: w.stream, msg: &pb.WatchCancelRequest{WatchId: w.id}}); err != nil {
			return err
		}
	}
	var violations []string
	for _, st := range append([]*stream{r.all[0], r.all[1]}, slices.Concat(r.open[0][:], r.open[1][:])...) {
		if st == nil {
			continue
		}
		st.mu.Lock()
		violations = append(violations, st.violations...)
		if len(st.controls) > 0 {
			violations = append(violations, fmt.Sprintf("%s sent unrequested messages: %v", st.side.name, st.controls))
		}
		if st.closed != nil {
			violations = append(violations, fmt.Sprintf("%s ended a watch stream: %v", st.side.name, st.closed))
		}
		st.mu.Unlock()
	}
	if len(violations) > 0 {
		return errors.New(strings.Join(violations, "; "))
	}
	// Compare all keys and values.
	if _, err := r.compare("the content", func(ctx context.Context, s *side) (proto.Message, error) {
		ctx, err := s.asRoot(ctx)
		if err != nil {
			return nil, err
		}
		return s.kv.Range(ctx, &pb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}})
	}); err != nil {
		return err
	}
	return r.historyAsJSON()
}

// awaitSynced waits until watchers that began in the past have caught up, on both sides. It requests progress, because
// nothing else shows that a watcher without events has caught up. It gives up after a few requests, because some
// streams get no progress responses.
func (r *run) awaitSynced() {
	ask := &pb.WatchRequest{RequestUnion: &pb.WatchRequest_ProgressRequest{ProgressRequest: &pb.WatchProgressRequest{}}}
	for _, w := range r.watchers {
		if !w.late {
			continue
		}
		for _, st := range r.open[w.stream] {
			st.mu.Lock()
			st.progress = nil
			st.mu.Unlock()
			for range 8 {
				_ = st.send(ask)
				if st.wait("progress", 50*time.Millisecond, func() bool { return len(st.progress) > 0 }) == nil {
					break
				}
			}
		}
		w.late = false
	}
}
