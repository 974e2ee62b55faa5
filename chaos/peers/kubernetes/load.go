package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"

	core "k8s.io/api/core/v1"
	apierrors "k8s.io/apimachinery/pkg/api/errors"
	meta "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/watch"
)

// A loader writes through several servers at once, while a test injects faults into their storage. It records the
// acknowledged writes, and compares every server with them:
//
//   - every server has each acknowledged write, and a write with an unknown outcome took effect at most once;
//   - a read that begins after an acknowledgement shows the write, on every server;
//   - each watch delivers every acknowledged change, in order and at the version that the write returned, even
//     after its connection broke;
//   - no two workers increment the counter to the same number.
type loader struct {
	servers   []*server
	namespace string
	end       time.Time

	mu sync.Mutex
	// The acknowledged values, by name and version.
	acknowledged map[string]map[int64]string
	// Objects whose creation was acknowledged, and that no worker deletes.
	permanent map[string]bool
	// Objects whose deletion was acknowledged.
	deleted map[string]bool
	// For each acknowledged value of the shared counter, the worker that wrote it.
	increments                 map[int]string
	unknown, conflicts, checks int
	unknownIncrements          int
	wrote, read                map[string]latencies
	failedReads                map[string]int
}

func load(flags *flag.FlagSet) func(context.Context, []*server) error {
	duration := flags.Duration("for", 30*time.Second, "how long to write")
	writers := flags.Int("writers", 4, "number of writers of each kind, per server")
	namespace := flags.String("namespace", "load", "the namespace to create and use")
	allReads := flags.Bool("all-reads", false, "fail if any read fails")
	return func(ctx context.Context, servers []*server) error {
		l := &loader{servers: servers, namespace: *namespace, end: time.Now().Add(*duration),
			acknowledged: map[string]map[int64]string{}, permanent: map[string]bool{}, deleted: map[string]bool{},
			increments: map[int]string{}, wrote: map[string]latencies{}, read: map[string]latencies{}, failedReads: map[string]int{}}
		if err := l.run(ctx, *writers); err != nil {
			return err
		}
		for host, failed := range l.failedReads {
			if *allReads && failed > 0 {
				return fmt.Errorf("%d reads failed on %s", failed, host)
			}
		}
		return nil
	}
}

func (l *loader) run(ctx context.Context, writers int) error {
	first := l.servers[0]
	if err := first.namespace(ctx, l.namespace); err != nil {
		return err
	}
	if _, err := first.maps(l.namespace).Create(ctx, configMap("counter", "0"), meta.CreateOptions{}); err != nil {
		return err
	}
	list, err := first.maps(l.namespace).List(ctx, meta.ListOptions{})
	if err != nil {
		return err
	}
	logs := make([]*watchLog, len(l.servers))
	watchErrors := make(chan error, len(l.servers))
	for number, s := range l.servers {
		logs[number] = &watchLog{events: map[string][]watchEvent{}}
		go func() { watchErrors <- logs[number].record(ctx, s, l.namespace, list.ResourceVersion) }()
	}
	fmt.Println("loading")

	kinds := []func(context.Context, *server, string) error{l.update, l.create, l.increment}
	err = concurrently(len(l.servers)*writers*len(kinds), func(number int) error {
		s := l.servers[number%len(l.servers)]
		kind := number / len(l.servers) % len(kinds)
		return kinds[kind](ctx, s, fmt.Sprintf("k%d-%d", kind, number))
	})
	if err != nil {
		return err
	}
	last, err := l.retry(ctx, first, func(ctx context.Context) (*core.ConfigMap, error) {
		created, err := first.maps(l.namespace).Create(ctx, configMap(lastObject, "0"), meta.CreateOptions{})
		if apierrors.IsAlreadyExists(err) {
			return first.maps(l.namespace).Get(ctx, lastObject, meta.GetOptions{})
		}
		return created, err
	})
	if err != nil {
		return err
	}
	l.acknowledge(lastObject, last)
	for range l.servers {
		if err := <-watchErrors; err != nil {
			return fmt.Errorf("a watch: %w", err)
		}
	}
	if err := l.verify(ctx, logs); err != nil {
		return err
	}
	for _, s := range l.servers {
		fmt.Printf("%s: writes %v; reads %v, %d of them failed\n", s.host, l.wrote[s.host], l.read[s.host], l.failedReads[s.host])
	}
	events := 0
	restarts := 0
	for _, log := range logs {
		restarts += log.restarts
		for _, delivered := range log.events {
			events += len(delivered)
		}
	}
	changes := 0
	for _, versions := range l.acknowledged {
		changes += len(versions)
	}
	fmt.Printf("load: %d changes and %d deletions acknowledged, %d unknown, %d conflicts; %d reads compared with them; %d events on %d watches, restarted %d times; nothing lost\n",
		changes, len(l.deleted), l.unknown, l.conflicts, l.checks, events, len(logs), restarts)
	return nil
}

// lastObject is written last, so a watch that has delivered it has delivered everything.
const lastObject = "zzz-end"

func (l *loader) acknowledge(name string, object *core.ConfigMap) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.acknowledged[name] == nil {
		l.acknowledged[name] = map[int64]string{}
	}
	l.acknowledged[name][version(object.ResourceVersion)] = object.Data["value"]
}

// write sends a request once, and counts its outcome.
func (l *loader) write(ctx context.Context, s *server, call func(context.Context) (*core.ConfigMap, error)) (*core.ConfigMap, error) {
	ctx, cancel := context.WithTimeout(ctx, 75*time.Second)
	defer cancel()
	begun := time.Now()
	object, err := call(ctx)
	took := time.Since(begun)
	l.mu.Lock()
	defer l.mu.Unlock()
	switch {
	case err == nil:
		l.wrote[s.host] = append(l.wrote[s.host], took)
	case apierrors.IsConflict(err), apierrors.IsAlreadyExists(err), apierrors.IsNotFound(err):
		l.conflicts++
	default:
		l.unknown++
		if l.unknown <= 5 {
			fmt.Printf("a write has an unknown outcome on %s after %v: %v\n", s.host, took.Round(time.Millisecond), err)
		}
	}
	return object, err
}

// retry repeats a request until it is answered. It returns nil if the object is not found.
func (l *loader) retry(ctx context.Context, s *server, call func(context.Context) (*core.ConfigMap, error)) (*core.ConfigMap, error) {
	var object *core.ConfigMap
	err := within(ctx, 2*time.Minute, 100*time.Millisecond, func(ctx context.Context) error {
		ctx, cancel := context.WithTimeout(ctx, 75*time.Second)
		defer cancel()
		begun := time.Now()
		var err error
		object, err = call(ctx)
		if apierrors.IsNotFound(err) {
			object, err = nil, nil
		}
		l.mu.Lock()
		defer l.mu.Unlock()
		l.read[s.host] = append(l.read[s.host], time.Since(begun))
		if err != nil {
			l.failedReads[s.host]++
			if l.failedReads[s.host] <= 3 {
				fmt.Printf("a read failed on %s after %v: %v\n", s.host, time.Since(begun).Round(time.Millisecond), err)
			}
		}
		return err
	})
	return object, err
}

func (l *loader) get(ctx context.Context, s *server, name string) (*core.ConfigMap, error) {
	return l.retry(ctx, s, func(ctx context.Context) (*core.ConfigMap, error) {
		return s.maps(l.namespace).Get(ctx, name, meta.GetOptions{})
	})
}

// find reads one object with a list, which the watch cache answers.
func (l *loader) find(ctx context.Context, s *server, name string, atLeast int64) (*core.ConfigMap, error) {
	return l.retry(ctx, s, func(ctx context.Context) (*core.ConfigMap, error) {
		list, err := s.maps(l.namespace).List(ctx, meta.ListOptions{FieldSelector: "metadata.name=" + name})
		if err != nil {
			return nil, err
		}
		if version(list.ResourceVersion) < atLeast {
			panic(fmt.Sprintf("%s listed version %s after %d was acknowledged", s.host, list.ResourceVersion, atLeast))
		}
		if len(list.Items) == 0 {
			return nil, nil
		}
		return &list.Items[0], nil
	})
}

// update increments the value of an object that has no other writer.
func (l *loader) update(ctx context.Context, s *server, name string) error {
	object, err := l.retry(ctx, s, func(ctx context.Context) (*core.ConfigMap, error) {
		created, err := s.maps(l.namespace).Create(ctx, configMap(name, "0"), meta.CreateOptions{})
		if apierrors.IsAlreadyExists(err) {
			return s.maps(l.namespace).Get(ctx, name, meta.GetOptions{})
		}
		return created, err
	})
	if err != nil {
		return err
	}
	l.acknowledge(name, object)
	acknowledged, acknowledgedAt, attempted := 0, version(object.ResourceVersion), 0
	certain := true
	for turn := 1; time.Now().Before(l.end); turn++ {
		attempted++
		next := object.DeepCopy()
		next.Data["value"] = fmt.Sprint(attempted)
		written, err := l.write(ctx, s, func(ctx context.Context) (*core.ConfigMap, error) {
			return s.maps(l.namespace).Update(ctx, next, meta.UpdateOptions{})
		})
		if err == nil {
			if at := version(written.ResourceVersion); at <= acknowledgedAt {
				return fmt.Errorf("%s: version %d was answered after %d", name, at, acknowledgedAt)
			}
			object, acknowledged, acknowledgedAt = written, attempted, version(written.ResourceVersion)
			l.acknowledge(name, object)
		} else if apierrors.IsConflict(err) && certain {
			return fmt.Errorf("%s at version %d was changed by another writer, although it has only one", name, acknowledgedAt)
		}
		certain = err == nil
		if err == nil && turn%4 != 0 {
			continue
		}
		// After an error the write may have taken effect or not; after an acknowledgement every server shows it.
		for _, other := range l.servers {
			found, err := l.get(ctx, other, name)
			if err != nil {
				return err
			}
			listed, err := l.find(ctx, other, name, acknowledgedAt)
			if err != nil {
				return err
			}
			for how, seen := range map[string]*core.ConfigMap{"get": found, "list": listed} {
				if seen == nil {
					return fmt.Errorf("%s does not exist (%s on %s)", name, how, other.host)
				}
				if value := number(seen.Data["value"]); value < acknowledged || value > attempted {
					return fmt.Errorf("the last acknowledged value of %s is %d and the last attempted one %d, but a %s on %s returns %d",
						name, acknowledged, attempted, how, other.host, value)
				}
			}
			if other == s {
				object, attempted = found, max(attempted, number(found.Data["value"]))
			}
		}
		l.mu.Lock()
		l.checks += 2 * len(l.servers)
		l.mu.Unlock()
	}
	return nil
}

// create creates objects, and deletes every second one.
func (l *loader) create(ctx context.Context, s *server, name string) error {
	for turn := 0; time.Now().Before(l.end); turn++ {
		one := fmt.Sprintf("%s-%d", name, turn)
		created, err := l.write(ctx, s, func(ctx context.Context) (*core.ConfigMap, error) {
			return s.maps(l.namespace).Create(ctx, configMap(one, "0"), meta.CreateOptions{})
		})
		if err != nil {
			continue
		}
		l.acknowledge(one, created)
		if turn%2 == 0 {
			l.mu.Lock()
			l.permanent[one] = true
			l.mu.Unlock()
			continue
		}
		_, err = l.write(ctx, s, func(ctx context.Context) (*core.ConfigMap, error) {
			return nil, s.maps(l.namespace).Delete(ctx, one, meta.DeleteOptions{})
		})
		if err == nil {
			l.mu.Lock()
			l.deleted[one] = true
			l.mu.Unlock()
		}
	}
	return nil
}

// increment increments the counter, which all workers of this kind share.
func (l *loader) increment(ctx context.Context, s *server, name string) error {
	for time.Now().Before(l.end) {
		object, err := l.get(ctx, s, "counter")
		if err != nil {
			return err
		}
		next := number(object.Data["value"]) + 1
		object.Data["value"] = fmt.Sprint(next)
		written, err := l.write(ctx, s, func(ctx context.Context) (*core.ConfigMap, error) {
			return s.maps(l.namespace).Update(ctx, object, meta.UpdateOptions{})
		})
		switch {
		case err == nil:
			l.mu.Lock()
			other, twice := l.increments[next]
			l.increments[next] = name
			l.mu.Unlock()
			if twice {
				return fmt.Errorf("increments to %d by %s and by %s were both acknowledged", next, other, name)
			}
			l.acknowledge("counter", written)
		case !apierrors.IsConflict(err):
			l.mu.Lock()
			l.unknownIncrements++
			l.mu.Unlock()
		}
		// Pause, so that the other workers can increment the counter too.
		select {
		case <-ctx.Done():
		case <-time.After(20 * time.Millisecond):
		}
	}
	return nil
}

// A watchLog holds the events that one watch delivered, through all its connections.
type watchLog struct {
	// By the name of the object.
	events   map[string][]watchEvent
	restarts int
}

// record appends events until the last object is delivered.
func (log *watchLog) record(ctx context.Context, s *server, namespace, from string) error {
	last := version(from)
	for {
		w, err := s.maps(namespace).Watch(ctx, meta.ListOptions{ResourceVersion: from, AllowWatchBookmarks: true})
		if err != nil {
			if ctx.Err() != nil || apierrors.IsResourceExpired(err) || apierrors.IsGone(err) {
				return err
			}
			time.Sleep(100 * time.Millisecond)
			continue
		}
		for event := range w.ResultChan() {
			object, ok := event.Object.(*core.ConfigMap)
			if !ok {
				err := apierrors.FromObject(event.Object)
				if apierrors.IsResourceExpired(err) || apierrors.IsGone(err) {
					return fmt.Errorf("from %s: %w", from, err)
				}
				break
			}
			at := version(object.ResourceVersion)
			if at < last || at == last && event.Type != watch.Bookmark {
				return fmt.Errorf("%s %s at version %d, after %d", event.Type, object.Name, at, last)
			}
			last, from = at, object.ResourceVersion
			if event.Type == watch.Bookmark {
				continue
			}
			log.events[object.Name] = append(log.events[object.Name], watchEvent{event.Type, object.Name, object.Data["value"], at})
			if object.Name == lastObject {
				w.Stop()
				return nil
			}
		}
		w.Stop()
		if ctx.Err() != nil {
			return fmt.Errorf("the watch did not deliver the last object: %w", ctx.Err())
		}
		log.restarts++
	}
}

// verify compares every server and every watch with the acknowledged writes.
func (l *loader) verify(ctx context.Context, logs []*watchLog) error {
	var contents []map[string]string
	for _, s := range l.servers {
		objects := map[string]string{}
		list, err := s.maps(l.namespace).List(ctx, meta.ListOptions{})
		if err != nil {
			return err
		}
		for _, object := range list.Items {
			objects[object.Name] = object.Data["value"] + " at " + object.ResourceVersion
		}
		contents = append(contents, objects)
		for name := range l.permanent {
			if _, is := objects[name]; !is {
				return fmt.Errorf("%s was created and acknowledged, but is not on %s", name, s.host)
			}
		}
		for name := range l.deleted {
			if found, is := objects[name]; is {
				return fmt.Errorf("%s was deleted and acknowledged, but is %s on %s", name, found, s.host)
			}
		}
		for name, versions := range l.acknowledged {
			newest := slices.Max(slices.Collect(maps.Keys(versions)))
			found, is := objects[name]
			if !is {
				continue
			}
			var value string
			var at int64
			if _, err := fmt.Sscanf(found, "%s at %d", &value, &at); err != nil {
				return err
			}
			if at < newest {
				return fmt.Errorf("%s was acknowledged at version %d, but %s has version %d", name, newest, s.host, at)
			}
		}
	}
	for number, objects := range contents[1:] {
		if !maps.Equal(objects, contents[0]) {
			return fmt.Errorf("%s and %s have different objects", l.servers[0].host, l.servers[number+1].host)
		}
	}
	counter, err := l.servers[0].maps(l.namespace).Get(ctx, "counter", meta.GetOptions{})
	if err != nil {
		return err
	}
	if found, acknowledged := number(counter.Data["value"]), len(l.increments); found < acknowledged || found > acknowledged+l.unknownIncrements {
		return fmt.Errorf("%d increments were acknowledged, %d more are unknown, and the counter is at %d", acknowledged, l.unknownIncrements, found)
	}
	for at, log := range logs {
		if err := l.verifyWatch(log, contents[0]); err != nil {
			return fmt.Errorf("the watch on %s: %w", l.servers[at].host, err)
		}
	}
	if len(l.permanent) == 0 || len(l.deleted) == 0 || len(l.increments) == 0 {
		return errors.New("the load is incomplete: it needs at least one acknowledged create, delete and increment")
	}
	return nil
}

// verifyWatch compares the events of a watch with the acknowledged writes, and with the objects at the end.
func (l *loader) verifyWatch(log *watchLog, objects map[string]string) error {
	for name, versions := range l.acknowledged {
		delivered := map[int64]string{}
		for _, event := range log.events[name] {
			delivered[event.version] = event.value
		}
		for at, value := range versions {
			// The counter was created before the watch began, so its first value has no event.
			if name == "counter" && value == "0" {
				continue
			}
			if found, is := delivered[at]; !is || found != value {
				return fmt.Errorf("%s was acknowledged to be %s at version %d, but was delivered as %q", name, value, at, found)
			}
		}
	}
	for name := range l.deleted {
		events := log.events[name]
		if len(events) == 0 || events[len(events)-1].kind != watch.Deleted {
			return fmt.Errorf("%s was deleted, but its last event is not a deletion", name)
		}
	}
	for name, events := range log.events {
		last := events[len(events)-1]
		found, is := objects[name]
		if last.kind == watch.Deleted {
			if is {
				return fmt.Errorf("the last event of %s is its deletion, but it is %s", name, found)
			}
		} else if found != fmt.Sprintf("%s at %d", last.value, last.version) {
			return fmt.Errorf("the last event of %s is %s at %d, but it is %q", name, last.value, last.version, found)
		}
	}
	return nil
}
