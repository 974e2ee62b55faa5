package main

import (
	"context"
	"flag"
	"fmt"
	"sync/atomic"
	"time"

	core "k8s.io/api/core/v1"
	"k8s.io/apimachinery/pkg/api/errors"
	meta "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/types"
)

const (
	// The time between two writes of the busy resource. The leases of 1,000 nodes have this rate.
	busyPeriod = 10 * time.Millisecond
	// The time between two measured calls. It is a prime, so that the calls meet every phase of the busy writes, and of
	// the API server's poll.
	callPeriod = 13 * time.Millisecond
	// The number of objects of the quiet resource.
	quietObjects = 50
)

// waits measures the calls for which the API server waits until its watch cache is as new as the storage. They go to a
// quiet resource while another one is busy, so that only a progress notification can end the wait.
func waits(flags *flag.FlagSet) func(context.Context, []*server) error {
	count := flags.Int("count", 300, "number of calls of each sort")
	return func(ctx context.Context, servers []*server) error {
		const namespace = "waits"
		s := servers[0]
		if err := s.namespace(ctx, namespace); err != nil {
			return err
		}
		maps := s.maps(namespace)
		var old *core.ConfigMap
		var err error
		for number := range quietObjects {
			if old, err = maps.Create(ctx, configMap(fmt.Sprint("quiet", number), "0"), meta.CreateOptions{}); err != nil {
				return err
			}
		}
		var patches atomic.Int64
		patch := func(int) error {
			change := fmt.Appendf(nil, `{"data":{"value":"%d"}}`, patches.Add(1))
			_, err := maps.Patch(ctx, old.Name, types.MergePatchType, change, meta.PatchOptions{})
			return err
		}

		ctx, stop := context.WithCancelCause(ctx)
		defer stop(nil)
		var acknowledged atomic.Int64
		go func() { stop(s.keepBusy(ctx, namespace, &acknowledged)) }()

		// No GET is stale. This is checked apart from the measurement, because the resource is not quiet meanwhile.
		for range 50 {
			if err := patch(0); err != nil {
				return err
			}
			object, err := maps.Get(ctx, old.Name, meta.GetOptions{})
			if err != nil {
				return err
			}
			if value := object.Data["value"]; value != fmt.Sprint(patches.Load()) {
				return fmt.Errorf("a GET shows patch %s, but %d was acknowledged before", value, patches.Load())
			}
		}

		get := func() error {
			_, err := maps.Get(ctx, old.Name, meta.GetOptions{})
			return err
		}
		list := func() error {
			before := acknowledged.Load()
			list, err := maps.List(ctx, meta.ListOptions{})
			if err == nil && int64(version(list.ResourceVersion)) < before {
				return fmt.Errorf("the list has version %s, but %d was acknowledged before", list.ResourceVersion, before)
			}
			return err
		}
		conflict := func() error {
			if _, err := maps.Update(ctx, old.DeepCopy(), meta.UpdateOptions{}); !errors.IsConflict(err) {
				return fmt.Errorf("an update of an old version ended with %v", err)
			}
			return nil
		}
		// One patch loses its transaction, and the API server repeats it.
		race := func() error { return concurrently(2, patch) }

		for _, sort := range []struct {
			name    string
			call    func() error
			measure func(int, func() error) (latencies, error)
		}{
			{"get", get, atFixedRate},
			{"list", list, atFixedRate},
			{"conflict", conflict, atFixedRate},
			// The events of an overlapping race would end the wait.
			{"race", race, oneAtATime},
		} {
			took, err := sort.measure(*count, sort.call)
			if ctx.Err() != nil {
				return context.Cause(ctx)
			}
			if err != nil {
				return fmt.Errorf("%s: %w", sort.name, err)
			}
			fmt.Printf("%s p50, ms: %.2f\n", sort.name, took.percentileMs(50))
			fmt.Printf("%s p99, ms: %.2f\n", sort.name, took.percentileMs(99))
		}
		return nil
	}
}

// keepBusy updates a secret until a call fails, and stores the version of each update.
func (s *server) keepBusy(ctx context.Context, namespace string, acknowledged *atomic.Int64) error {
	secrets := s.core.CoreV1().Secrets(namespace)
	secret, err := secrets.Create(ctx, &core.Secret{ObjectMeta: meta.ObjectMeta{Name: "busy"}}, meta.CreateOptions{})
	ticks := time.Tick(busyPeriod)
	for err == nil {
		acknowledged.Store(int64(version(secret.ResourceVersion)))
		<-ticks
		secret.StringData = map[string]string{"value": secret.ResourceVersion}
		secret, err = secrets.Update(ctx, secret, meta.UpdateOptions{})
	}
	return err
}

// atFixedRate begins each call on time, even if earlier ones still wait, as independent clients do.
func atFixedRate(count int, call func() error) (latencies, error) {
	took := make(latencies, count)
	err := concurrently(count, func(number int) error {
		time.Sleep(time.Duration(number+1) * callPeriod)
		begun := time.Now()
		err := call()
		took[number] = time.Since(begun)
		return err
	})
	return took, err
}

// oneAtATime begins a call only when the last one has ended.
func oneAtATime(count int, call func() error) (latencies, error) {
	var took latencies
	ticks := time.Tick(callPeriod)
	for range count {
		<-ticks
		begun := time.Now()
		if err := call(); err != nil {
			return nil, err
		}
		took = append(took, time.Since(begun))
	}
	return took, nil
}
