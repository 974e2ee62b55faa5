package main

import (
	"bytes"
	"context"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	"google.golang.org/protobuf/proto"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
)

// How long to wait for an answer or an event. Long, because other tests may keep the machine busy.
const timeout = 30 * time.Second

// A stream is one watch stream of one side, with the responses sorted by kind. Responses are not compared one by one,
// because several revisions may share a response. But each side must follow the rules for responses.
type stream struct {
	side   *side
	cancel context.CancelFunc
	calls  pb.Watch_WatchClient

	mu      sync.Mutex
	changed chan struct{}
	// Answers to requests: created and canceled, in order.
	controls []*pb.WatchResponse
	// The revisions of progress responses for the whole stream.
	progress []int64
	events   map[int64][]*mvccpb.Event
	// Watchers that the server has canceled.
	ended map[int64]bool
	// Watchers whose last response has more fragments to come.
	parts      map[int64]bool
	violations []string
	closed     error
	// Keys whose names the servers chose.
	hidden []string
}

func openStream(s *side, user string) (*stream, error) {
	ctx, cancel := context.WithCancel(s.as(context.Background(), user))
	calls, err := s.watch.Watch(ctx)
	if err != nil {
		cancel()
		return nil, err
	}
	st := &stream{
		side: s, cancel: cancel, calls: calls, changed: make(chan struct{}),
		events: map[int64][]*mvccpb.Event{}, ended: map[int64]bool{}, parts: map[int64]bool{},
	}
	go st.receive()
	return st, nil
}

func (st *stream) receive() {
	for {
		response, err := st.calls.Recv()
		st.mu.Lock()
		if err != nil {
			st.closed = err
		} else {
			st.sort(response)
		}
		close(st.changed)
		st.changed = make(chan struct{})
		st.mu.Unlock()
		if err != nil {
			return
		}
	}
}

func (st *stream) sort(r *pb.WatchResponse) {
	id := r.WatchId
	switch {
	case r.Created || r.Canceled:
		if len(r.Events) > 0 {
			st.addViolation("events beside created or canceled: %v", r)
		}
		if r.Created && !r.Canceled {
			st.events[id], st.ended[id] = nil, false
		} else if r.Canceled {
			st.ended[id] = true
		}
		st.controls = append(st.controls, r)
	case len(r.Events) == 0:
		if id == -1 {
			st.progress = append(st.progress, r.Header.Revision)
		}
	default:
		if st.ended[id] {
			st.addViolation("events for watcher %d after its end", id)
		}
		earlier := st.events[id]
		last := int64(0)
		if len(earlier) > 0 {
			last = earlier[len(earlier)-1].Kv.ModRevision
		}
		first := r.Events[0].Kv.ModRevision
		if first < last || (first == last && !st.parts[id]) {
			st.addViolation("watcher %d received revision %d after %d", id, first, last)
		}
		for i := 1; i < len(r.Events); i++ {
			if r.Events[i].Kv.ModRevision < r.Events[i-1].Kv.ModRevision {
				st.addViolation("watcher %d received revisions out of order", id)
			}
		}
		if newest := r.Events[len(r.Events)-1].Kv.ModRevision; r.Header.Revision < newest {
			st.addViolation("watcher %d received revision %d with a header of revision %d", id, newest, r.Header.Revision)
		}
		st.parts[id] = r.Fragment
		st.events[id] = append(earlier, r.Events...)
	}
}

func (st *stream) addViolation(format string, args ...any) {
	st.violations = append(st.violations, st.side.name+": "+fmt.Sprintf(format, args...))
}

// wait blocks until `done` returns true. It calls `done` after each response.
func (st *stream) wait(what string, limit time.Duration, done func() bool) error {
	deadline := time.After(limit)
	for {
		st.mu.Lock()
		ok, closed, changed := done(), st.closed, st.changed
		st.mu.Unlock()
		if ok {
			return nil
		}
		if closed != nil {
			return fmt.Errorf("%s: the watch stream ended before %s: %w", st.side.name, what, closed)
		}
		select {
		case <-changed:
		case <-deadline:
			return fmt.Errorf("%s did not send %s in time", st.side.name, what)
		}
	}
}

func (st *stream) send(request *pb.WatchRequest) error { return st.calls.Send(request) }

// control returns the next answer to a request.
func (st *stream) control() (*pb.WatchResponse, error) {
	var next *pb.WatchResponse
	err := st.wait("an answer to a watch request", timeout, func() bool {
		if len(st.controls) == 0 {
			return false
		}
		next = st.controls[0]
		st.controls = st.controls[1:]
		return true
	})
	return next, err
}

func (st *stream) count(id int64) int {
	st.mu.Lock()
	defer st.mu.Unlock()
	return len(st.events[id])
}

// eventsOf is the text of all events that a watcher received.
func (st *stream) eventsOf(id int64) string {
	st.mu.Lock()
	defer st.mu.Unlock()
	var all []string
	for _, event := range st.events[id] {
		event = proto.Clone(event).(*mvccpb.Event)
		if slices.Contains(st.hidden, string(event.Kv.Key)) {
			event.Kv.Key, event.Kv.Lease, event.PrevKv = nil, 0, nil
		}
		st.side.numberChosenIDs(event)
		all = append(all, "<"+text(event)+">")
	}
	return strings.Join(all, " ")
}

// A watcher is one watch on both sides.
type watcher struct {
	stream  int
	id      int64
	request *pb.WatchCreateRequest
	from    int64
	// Whether the watcher began at a past revision, and so may not have caught up yet.
	late bool
}

// countEvents returns how many events of the history the watcher must receive.
func (w *watcher) countEvents(history []*mvccpb.Event) int {
	count := 0
	for _, event := range history {
		if event.Kv.ModRevision >= w.from && w.covers(event.Kv.Key) && !w.drops(event.Type) {
			count++
		}
	}
	return count
}

func (w *watcher) covers(key []byte) bool {
	from, end := w.request.Key, w.request.RangeEnd
	if len(from) == 0 {
		from = []byte{0}
	}
	switch {
	case len(end) == 0:
		return bytes.Equal(key, from)
	case bytes.Equal(end, []byte{0}):
		return bytes.Compare(key, from) >= 0
	}
	return bytes.Compare(key, from) >= 0 && bytes.Compare(key, end) < 0
}

func (w *watcher) drops(kind mvccpb.Event_EventType) bool {
	for _, filter := range w.request.Filters {
		if filter == pb.WatchCreateRequest_NOPUT && kind == mvccpb.Event_PUT ||
			filter == pb.WatchCreateRequest_NODELETE && kind == mvccpb.Event_DELETE {
			return true
		}
	}
	return false
}
