package main

// The watches of the API servers' watch caches. Since Kubernetes 1.38 they do not ask for prev_kv.

import (
	"context"
	"errors"
	"fmt"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// An event that has not arrived this long after the end of the load counts as missing.
const catchUpTimeout = 5 * time.Second

// A watch follows one kind at one API server.
type watch struct {
	kind *kind
	// The puts of the kind that the watch has seen, or that were made before it began.
	puts atomic.Int64
}

// startWatch must be called while the kind is not written.
func startWatch(k *kind, client *clientv3.Client, problems *problems) *watch {
	w := &watch{kind: k}
	w.puts.Store(k.puts.Load())
	responses := client.Watch(clientv3.WithRequireLeader(context.Background()), k.prefix,
		clientv3.WithPrefix(), clientv3.WithProgressNotify(), clientv3.WithCreatedNotify())
	select {
	case first := <-responses:
		if !first.Created {
			check(fmt.Errorf("a watch was refused: %w", first.Err()))
		}
	case <-time.After(callTimeout):
		check(errors.New("a watch was not confirmed"))
	}
	go w.follow(responses, problems)
	return w
}

func (w *watch) follow(responses clientv3.WatchChan, problems *problems) {
	for response := range responses {
		for _, event := range response.Events {
			if event.Type == clientv3.EventTypePut {
				w.puts.Add(1)
			}
		}
	}
	problems.add("a watch ended", 1)
}

func (w *watch) missing() int {
	return int(w.kind.puts.Load() - w.puts.Load())
}

// awaitWatches waits until the watches have seen all acknowledged puts.
func awaitWatches(watches []*watch, problems *problems) {
	deadline := time.Now().Add(catchUpTimeout)
	for _, w := range watches {
		for w.missing() > 0 && time.Now().Before(deadline) {
			time.Sleep(10 * time.Millisecond)
		}
		if missing := w.missing(); missing > 0 {
			problems.add(fmt.Sprintf("an event was over %v late", catchUpTimeout), missing)
		}
	}
}
