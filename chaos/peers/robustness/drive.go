package main

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"go.uber.org/zap"
	"golang.org/x/time/rate"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/tests/v3/robustness/client"
	"go.etcd.io/etcd/tests/v3/robustness/identity"
	"go.etcd.io/etcd/tests/v3/robustness/model"
	"go.etcd.io/etcd/tests/v3/robustness/report"
	"go.etcd.io/etcd/tests/v3/robustness/traffic"
)

const (
	// requestTimeout replaces etcd's 200 ms, in which a busy machine answers too few requests.
	requestTimeout = time.Second
	// patience limits each step after the traffic. It only ends a run that hangs.
	patience = 2 * time.Minute
)

// history is what the clients have sent and received.
type history struct {
	reports []report.ClientReport
	changes []change
	// planted is nil unless a stale read was planted.
	planted *report.ClientReport
}

// drive sends traffic until stop is closed. It follows etcd's SimulateTraffic, which takes only a cluster that etcd's
// own framework has started.
func drive(log *zap.Logger, endpoints []string, load traffic.Traffic, stop <-chan struct{}) (seen history, err error) {
	traffic.RequestTimeout = requestTimeout
	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	ids := identity.NewIDProvider()
	clients := client.NewSet(ids, time.Now())
	defer func() { seen.reports = clients.Reports() }()
	if err := traffic.CheckEmptyDatabaseAtStart(ctx, log, endpoints, clients); err != nil {
		return seen, err
	}

	observers := startWatching(func(last <-chan int64) error {
		return client.CollectClusterWatchEvents(ctx, client.CollectClusterWatchEventsParam{
			Lg: log, Endpoints: endpoints, MaxRevisionChan: last, ClientSet: clients,
		})
	})
	witness := new(witness)
	witnessing := startWatching(func(last <-chan int64) error { return witness.watch(ctx, clients, endpoints, last) })

	var running sync.WaitGroup
	if err := startTraffic(ctx, log, &running, clients, endpoints, load, stop); err != nil {
		return seen, err
	}
	own, err := clients.NewClient(endpoints)
	if err != nil {
		return seen, err
	}
	running.Go(func() { compact(ctx, own, witness, stop) })
	if *plant {
		if seen.planted, err = plantStaleRead(ctx, clients, endpoints, stop); err != nil {
			return seen, err
		}
	}
	<-stop
	time.AfterFunc(patience, cancel)
	running.Wait()

	// The witness ends last, because a failed write may still take effect, and the other watches may see it.
	if err := observers.finish(ctx, own, "observed"); err != nil {
		return seen, err
	}
	if err := witnessing.finish(ctx, own, "witnessed"); err != nil {
		return seen, err
	}
	seen.changes = witness.changes
	return seen, nil
}

// watching controls watches of all keys, which run until they have seen a given revision.
type watching struct {
	last  chan int64
	ended chan error
}

func startWatching(watch func(last <-chan int64) error) watching {
	w := watching{last: make(chan int64, 1), ended: make(chan error, 1)}
	go func() { w.ended <- watch(w.last) }()
	return w
}

// finish writes the key, and waits until the watches have seen that write.
func (w watching) finish(ctx context.Context, c *client.RecordingClient, key string) error {
	written, err := c.Put(ctx, key, "0")
	for attempt := 1; err != nil && ctx.Err() == nil; attempt++ {
		time.Sleep(requestTimeout)
		written, err = c.Put(ctx, key, fmt.Sprint(attempt))
	}
	if err != nil {
		return fmt.Errorf("a write after the traffic: %w", err)
	}
	w.last <- written.Header.Revision
	select {
	case err := <-w.ended:
		return err
	case <-ctx.Done():
		return fmt.Errorf("a watch has not reached revision %d", written.Header.Revision)
	}
}

// startTraffic starts etcd's readers, writers and watchers, with its medium profile.
func startTraffic(ctx context.Context, log *zap.Logger, running *sync.WaitGroup, clients *client.ClientSet, endpoints []string,
	load traffic.Traffic, stop <-chan struct{},
) error {
	profile := traffic.KeyValueMedium
	limiter := rate.NewLimiter(rate.Limit(profile.MaximalQPS), profile.BurstableQPS)
	keys := traffic.NewKeyStore(10, "key")
	objects := traffic.NewKubernetesStorage()
	return errors.Join(
		traffic.SimulateKeyValueTraffic(ctx, running, &profile, endpoints, clients, load, traffic.RunTrafficLoopParam{
			QPSLimiter:                         limiter,
			IDs:                                clients.IdentityProvider(),
			LeaseIDStorage:                     identity.NewLeaseIDStorage(),
			NonUniqueRequestConcurrencyLimiter: traffic.NewConcurrencyLimiter(profile.MaxNonUniqueRequestConcurrency),
			KeyStore:                           keys,
			Storage:                            objects,
			Finish:                             stop,
		}),
		traffic.SimulateWatchTraffic(ctx, running, &traffic.WatchDefault, endpoints, clients, load, traffic.RunWatchLoopParam{
			Config: traffic.WatchDefault, QPSLimiter: limiter, KeyStore: keys, Storage: objects, Finish: stop, Logger: log,
		}),
	)
}

// compact compacts as Kubernetes does, up to the revision of one period ago. It replaces etcd's loop, which could
// overtake the witness. It may overtake every other watch.
func compact(ctx context.Context, c *client.RecordingClient, witness *witness, stop <-chan struct{}) {
	var compacted int64
	for {
		revision := witness.reached.Load()
		select {
		case <-stop:
			return
		case <-time.After(*compactEvery):
		}
		if revision > compacted {
			limited, cancel := context.WithTimeout(ctx, requestTimeout)
			c.Compact(limited, revision) // The history has the outcome.
			cancel()
			compacted = revision
		}
	}
}

// plantStaleRead sends serializable reads to the last server, until one misses a write that the first server has shown
// before. It returns a history in which that answer belongs to a linearizable read.
func plantStaleRead(ctx context.Context, clients *client.ClientSet, endpoints []string, stop <-chan struct{}) (*report.ClientReport, error) {
	fresh, err := clients.NewClient(endpoints[:1])
	if err != nil {
		return nil, err
	}
	stale, err := clientv3.New(clientv3.Config{Endpoints: endpoints[len(endpoints)-1:], Logger: zap.NewNop()})
	if err != nil {
		return nil, err
	}
	defer stale.Close()
	const from, to = "\x01", "\x7f" // All keys of the traffic.
	for {
		select {
		case <-stop:
			return nil, errors.New("no read was stale")
		case <-time.After(100 * time.Millisecond):
		}
		limited, cancel := context.WithTimeout(ctx, requestTimeout)
		shown, freshErr := fresh.Range(limited, from, to, 0, 0, false)
		called := time.Since(clients.BaseTime())
		answer, staleErr := stale.Get(limited, from, clientv3.WithRange(to), clientv3.WithSerializable())
		returned := time.Since(clients.BaseTime())
		cancel()
		if freshErr == nil && staleErr == nil && answer.Header.Revision < shown.Header.Revision {
			fmt.Printf("planted a read of revision %d after one of %d\n", answer.Header.Revision, shown.Header.Revision)
			ids := clients.IdentityProvider()
			reads := model.NewAppendableHistory(ids)
			reads.AppendRange(from, to, 0, 0, false, called, returned, answer, nil)
			return &report.ClientReport{ClientID: ids.NewClientID(), KeyValue: reads.Operations()}, nil
		}
	}
}
