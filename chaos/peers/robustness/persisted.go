package main

// etcd's validators compare watches and reads of old revisions with a replay of the persisted requests, which etcd's
// tests read from its write-ahead log. A cluster that switches has no single log, and a journal is trimmed. So this file
// finds those requests from outside: one watch, the witness, sees every revision, and each revision must be the effect
// of one request of a client, by etcd's model.
//
// A wrong witness cannot make a history linearizable. The list only narrows the outcomes of requests that have failed,
// each of which could otherwise have taken effect at any later time, or never. Porcupine still has to explain every
// answer. A wrong witness cannot hide a fault of the watches either. The replay computes its events from the requests,
// and the witness is judged like every other watch.

import (
	"cmp"
	"context"
	"fmt"
	"math"
	"slices"
	"sync/atomic"
	"time"

	"github.com/anishathalye/porcupine"

	"go.etcd.io/etcd/tests/v3/robustness/client"
	"go.etcd.io/etcd/tests/v3/robustness/model"
)

// firstChange is the revision of a new cluster's first write.
const firstChange = 2

// A change is the events of one revision.
type change []model.WatchEvent

// A witness watches all keys through any server. No compaction passes it.
type witness struct {
	reached atomic.Int64
	// changes has every revision from firstChange on. Read it only after the watch has ended.
	changes []change
}

func (w *witness) watch(ctx context.Context, clients *client.ClientSet, endpoints []string, last <-chan int64) error {
	c, err := clients.NewClient(endpoints)
	if err != nil {
		return err
	}
	defer c.Close()
	responses := c.Watch(ctx, "", firstChange, true, false, true)
	for end := int64(math.MaxInt64); w.reached.Load() < end; {
		select {
		case <-ctx.Done():
			return ctx.Err()
		case end = <-last:
		case response, isOpen := <-responses:
			if !isOpen {
				responses = c.Watch(ctx, "", w.next(), true, false, true)
			} else if response.CompactRevision != 0 {
				return fmt.Errorf("the witness needs revision %d, and %d is compacted", w.next(), response.CompactRevision)
			} else if err := w.add(client.ToWatchResponse(response, time.Time{}).Events); err != nil {
				return err
			}
		}
	}
	return nil
}

func (w *witness) next() int64 {
	return firstChange + int64(len(w.changes))
}

func (w *witness) add(events []model.WatchEvent) error {
	for i, event := range events {
		if i == 0 || event.Revision != events[i-1].Revision {
			if event.Revision != w.next() {
				return fmt.Errorf("the witness got revision %d instead of %d", event.Revision, w.next())
			}
			w.changes = append(w.changes, nil)
		}
		last := &w.changes[len(w.changes)-1]
		*last = append(*last, event)
		w.reached.Store(event.Revision)
	}
	return nil
}

// persistedRequests returns the requests that have caused the changes, in their order. It also returns the failed writes
// that have caused none.
func persistedRequests(operations []porcupine.Operation, changes []change) (persisted []model.EtcdRequest, void []porcupine.Operation, err error) {
	// Several requests can explain the same deletion. A delete comes before the revocation of a lease, which has further
	// effects. An early call comes before a late one, which may be needed for a later revision.
	isRevocation := func(op porcupine.Operation) int {
		if requestOf(op).Type == model.LeaseRevoke {
			return 1
		}
		return 0
	}
	slices.SortFunc(operations, func(a, b porcupine.Operation) int {
		return cmp.Or(cmp.Compare(isRevocation(a), isRevocation(b)), cmp.Compare(a.Call, b.Call))
	})

	state := model.DeterministicModel(model.ModelKeys(operations)).Init().(model.EtcdState)
	answered := map[int64][]porcupine.Operation{} // by the revision in the answer
	for _, op := range operations {
		request := requestOf(op)
		switch {
		case request.IsRead():
		case hasFailed(op):
			void = append(void, op)
		case request.Type == model.LeaseGrant:
			// A grant has no revision, and no client knows the id before the grant. So all grants can come first.
			state, _ = state.Step(request)
			persisted = append(persisted, request)
		default:
			revision := responseOf(op).Revision
			answered[revision] = append(answered[revision], op)
		}
	}

	shown := firstShown(operations, changes)
	for number, events := range changes {
		revision := events[0].Revision
		isCause := func(op porcupine.Operation) bool { return op.Call < shown[number] && explains(op, state, events) }
		var cause model.EtcdRequest
		if i := slices.IndexFunc(answered[revision], isCause); i >= 0 {
			cause = requestOf(answered[revision][i])
		} else if i := slices.IndexFunc(void, isCause); i >= 0 {
			cause = requestOf(void[i])
			void = slices.Delete(void, i, i+1)
		} else {
			return nil, nil, fmt.Errorf("no request explains revision %d: %+v", revision, events)
		}
		state, _ = state.Step(cause)
		persisted = append(persisted, cause)
	}
	return persisted, void, nil
}

// firstShown returns for each change the time of the first answer with its revision or a later one.
func firstShown(operations []porcupine.Operation, changes []change) []int64 {
	shown := slices.Repeat([]int64{math.MaxInt64}, len(changes))
	for _, op := range operations {
		if number := responseOf(op).Revision - firstChange; number >= 0 && number < int64(len(shown)) {
			shown[number] = min(shown[number], op.Return)
		}
	}
	for number := len(shown) - 2; number >= 0; number-- {
		shown[number] = min(shown[number], shown[number+1])
	}
	return shown
}

// explains tells whether the operation has these events, and its own answer, if etcd's model applies it to the state.
func explains(op porcupine.Operation, state model.EtcdState, events change) bool {
	next, response := state.Step(requestOf(op))
	if next.Revision == state.Revision || !hasFailed(op) && !model.Match(response, responseOf(op)) {
		return false
	}
	for _, event := range events {
		stored, exists := next.GetValue(event.Key)
		_, existed := state.GetValue(event.Key)
		isPut := exists && stored.ModRevision == event.Revision && stored.Value == event.Value
		isDeleted := existed && !exists
		if event.Type == model.PutOperation && !isPut || event.Type == model.DeleteOperation && !isDeleted {
			return false
		}
	}
	return true
}

func requestOf(op porcupine.Operation) model.EtcdRequest {
	return op.Input.(model.EtcdRequest)
}

func responseOf(op porcupine.Operation) model.MaybeEtcdResponse {
	return op.Output.(model.MaybeEtcdResponse)
}

func hasFailed(op porcupine.Operation) bool {
	return responseOf(op).Error != ""
}
