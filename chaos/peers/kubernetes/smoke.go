package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"slices"
	"sort"
	"strings"
	"sync"
	"time"

	core "k8s.io/api/core/v1"
	apierrors "k8s.io/apimachinery/pkg/api/errors"
	meta "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/types"
	"k8s.io/apimachinery/pkg/watch"
	"k8s.io/client-go/util/retry"

	corev1 "k8s.io/client-go/kubernetes/typed/core/v1"
)

// A check is one smoke test. It runs in a new, empty namespace.
type check struct {
	name string
	run  func(ctx context.Context, s *server, namespace string) error
}

var checks = []check{
	{"an object is created, read, updated, patched and deleted, and each change has a version of its own", lifecycle},
	{"conflicting creates, updates and deletes are refused with the right reason", refusals},
	{"an object is removed with its last finalizer", finalizers},
	{"server-side apply protects fields of other managers", applied},
	{"no increment of a shared counter is lost", counter},
	{"an object of a megabyte comes back as it was", large},
	{"a watch delivers every change once, in order", watches},
	{"a watch with a selector reports when objects begin and cease to match", selected},
	{"a watch that resumes where another ended misses nothing", resumed},
	{"a watch with initial events marks their end", initial},
	{"a list shows every earlier write, whatever its version match", listed},
	{"pages have one version and an exact remaining count", paged},
	{"pages of a resource without a watch cache have one version and an exact remaining count", pagedUncached},
	{"a list at an exact version shows the objects of that version", exact},
	{"events are written, listed, watched, and expire", events},
	{"a Lease that its holder renews cannot be taken over", renewals},
	{"each service gets an address and a port of its own", addresses},
	{"a custom resource can be used, and is deleted with its definition", customResources},
	{"RBAC rules take effect within seconds", rbacRules},
}

func smoke(flags *flag.FlagSet) func(context.Context, []*server) error {
	only := flags.String("only", "", "run only checks with this `TEXT` in their name")
	return func(ctx context.Context, servers []*server) error {
		ran, failed := 0, 0
		for number, c := range checks {
			if !strings.Contains(c.name, *only) {
				continue
			}
			ran++
			// Assign the checks to the servers round-robin.
			s := servers[number%len(servers)]
			begun := time.Now()
			if err := s.try(ctx, fmt.Sprintf("smoke-%d", number), c); err != nil {
				failed++
				fmt.Printf("%s: FAILED: %v\n", c.name, err)
			} else {
				fmt.Printf("  %6.2f s  %s\n", time.Since(begun).Seconds(), c.name)
			}
		}
		fmt.Printf("smoke: %d checks, %d failed\n", ran, failed)
		if failed > 0 || ran == 0 {
			return errors.New("a check failed, or --only matches no check")
		}
		return nil
	}
}

func (s *server) try(ctx context.Context, namespace string, c check) error {
	ctx, cancel := context.WithTimeout(ctx, 3*time.Minute)
	defer cancel()
	if err := s.namespace(ctx, namespace); err != nil {
		return err
	}
	return c.run(ctx, s, namespace)
}

func (s *server) namespace(ctx context.Context, name string) error {
	namespace := &core.Namespace{ObjectMeta: meta.ObjectMeta{Name: name}}
	_, err := s.core.CoreV1().Namespaces().Create(ctx, namespace, meta.CreateOptions{})
	return err
}

func (s *server) maps(namespace string) corev1.ConfigMapInterface {
	return s.core.CoreV1().ConfigMaps(namespace)
}

func configMap(name, value string) *core.ConfigMap {
	return &core.ConfigMap{ObjectMeta: meta.ObjectMeta{Name: name}, Data: map[string]string{"value": value}}
}

func lifecycle(ctx context.Context, s *server, namespace string) error {
	maps := s.maps(namespace)
	created, err := maps.Create(ctx, configMap("a", "1"), meta.CreateOptions{})
	if err != nil {
		return err
	}
	versions := []string{created.ResourceVersion}
	expect := func(object *core.ConfigMap, err error, value string) error {
		if err != nil {
			return err
		}
		versions = append(versions, object.ResourceVersion)
		read, err := maps.Get(ctx, "a", meta.GetOptions{})
		if err != nil {
			return err
		}
		if read.Data["value"] != value || read.ResourceVersion != object.ResourceVersion {
			return fmt.Errorf("%q was written at %s, but a read returns %q at %s", value, object.ResourceVersion,
				read.Data["value"], read.ResourceVersion)
		}
		if read.UID != created.UID {
			return errors.New("its UID changed")
		}
		return nil
	}
	updated := created.DeepCopy()
	updated.Data["value"] = "2"
	updated, err = maps.Update(ctx, updated, meta.UpdateOptions{})
	if err := expect(updated, err, "2"); err != nil {
		return fmt.Errorf("update: %w", err)
	}
	for value, patch := range map[types.PatchType]string{
		types.MergePatchType:          `{"data":{"value":"merged"}}`,
		types.StrategicMergePatchType: `{"data":{"value":"strategic"}}`,
		types.JSONPatchType:           `[{"op":"replace","path":"/data/value","value":"json"}]`,
	} {
		patched, err := maps.Patch(ctx, "a", value, []byte(patch), meta.PatchOptions{})
		if err != nil {
			return fmt.Errorf("%s: %w", value, err)
		}
		if err := expect(patched, err, patched.Data["value"]); err != nil {
			return fmt.Errorf("%s: %w", value, err)
		}
		if patched.Data["value"] == "2" || patched.Data["value"] == "" {
			return fmt.Errorf("%s changed nothing", value)
		}
	}
	// A patch that changes nothing is not written.
	last := versions[len(versions)-1]
	same, err := maps.Patch(ctx, "a", types.MergePatchType, []byte(`{}`), meta.PatchOptions{})
	if err != nil {
		return err
	}
	if same.ResourceVersion != last {
		return fmt.Errorf("an empty patch changed the version from %s to %s", last, same.ResourceVersion)
	}
	for number := 1; number < len(versions); number++ {
		if version(versions[number-1]) >= version(versions[number]) {
			return fmt.Errorf("versions do not rise: %v", versions)
		}
	}
	if err := maps.Delete(ctx, "a", meta.DeleteOptions{}); err != nil {
		return err
	}
	if _, err := maps.Get(ctx, "a", meta.GetOptions{}); !apierrors.IsNotFound(err) {
		return fmt.Errorf("the object was deleted, but a get returns %v", err)
	}
	return nil
}

func refusals(ctx context.Context, s *server, namespace string) error {
	maps := s.maps(namespace)
	created, err := maps.Create(ctx, configMap("a", "1"), meta.CreateOptions{})
	if err != nil {
		return err
	}
	if _, err := maps.Create(ctx, configMap("a", "2"), meta.CreateOptions{}); !apierrors.IsAlreadyExists(err) {
		return fmt.Errorf("created twice: %v", err)
	}
	newer := created.DeepCopy()
	newer.Data["value"] = "2"
	if _, err := maps.Update(ctx, newer, meta.UpdateOptions{}); err != nil {
		return err
	}
	stale := created.DeepCopy()
	stale.Data["value"] = "3"
	if _, err := maps.Update(ctx, stale, meta.UpdateOptions{}); !apierrors.IsConflict(err) {
		return fmt.Errorf("updated from an old version: %v", err)
	}
	other := types.UID("another")
	err = maps.Delete(ctx, "a", meta.DeleteOptions{Preconditions: &meta.Preconditions{UID: &other}})
	if !apierrors.IsConflict(err) {
		return fmt.Errorf("a delete with a wrong UID was not refused as a conflict: %v", err)
	}
	err = maps.Delete(ctx, "a", meta.DeleteOptions{Preconditions: &meta.Preconditions{ResourceVersion: &created.ResourceVersion}})
	if !apierrors.IsConflict(err) {
		return fmt.Errorf("deleted at an old version: %v", err)
	}
	if err := maps.Delete(ctx, "a", meta.DeleteOptions{}); err != nil {
		return err
	}
	if err := maps.Delete(ctx, "a", meta.DeleteOptions{}); !apierrors.IsNotFound(err) {
		return fmt.Errorf("deleted twice: %v", err)
	}
	if _, err := maps.Update(ctx, configMap("never", "1"), meta.UpdateOptions{}); !apierrors.IsNotFound(err) {
		return fmt.Errorf("updated an object that never existed: %v", err)
	}
	return nil
}

func finalizers(ctx context.Context, s *server, namespace string) error {
	maps := s.maps(namespace)
	object := configMap("a", "1")
	object.Finalizers = []string{"journal.example/one", "journal.example/two"}
	if _, err := maps.Create(ctx, object, meta.CreateOptions{}); err != nil {
		return err
	}
	if err := maps.Delete(ctx, "a", meta.DeleteOptions{}); err != nil {
		return err
	}
	for _, left := range [][]string{{"journal.example/two"}, {}} {
		object, err := maps.Get(ctx, "a", meta.GetOptions{})
		if err != nil {
			return err
		}
		if object.DeletionTimestamp == nil {
			return errors.New("the object has no deletion timestamp")
		}
		object.Finalizers = left
		if _, err := maps.Update(ctx, object, meta.UpdateOptions{}); err != nil {
			return err
		}
	}
	if _, err := maps.Get(ctx, "a", meta.GetOptions{}); !apierrors.IsNotFound(err) {
		return fmt.Errorf("its last finalizer was removed, but a get returns %v", err)
	}
	return nil
}

func applied(ctx context.Context, s *server, namespace string) error {
	maps := s.maps(namespace)
	apply := func(manager, value string, force bool) error {
		body := fmt.Sprintf(`{"apiVersion":"v1","kind":"ConfigMap","metadata":{"name":"a"},"data":{"value":%q}}`, value)
		options := meta.PatchOptions{FieldManager: manager, Force: &force}
		_, err := maps.Patch(ctx, "a", types.ApplyPatchType, []byte(body), options)
		return err
	}
	if err := apply("one", "1", false); err != nil {
		return err
	}
	if err := apply("two", "2", false); !apierrors.IsConflict(err) {
		return fmt.Errorf("another manager changed the field: %v", err)
	}
	if err := apply("two", "2", true); err != nil {
		return err
	}
	object, err := maps.Get(ctx, "a", meta.GetOptions{})
	if err != nil {
		return err
	}
	if object.Data["value"] != "2" || len(object.ManagedFields) == 0 {
		return fmt.Errorf("after a forced apply the data is %v, with %d managers", object.Data, len(object.ManagedFields))
	}
	return nil
}

func counter(ctx context.Context, s *server, namespace string) error {
	const workers, turns = 12, 15
	maps := s.maps(namespace)
	if _, err := maps.Create(ctx, configMap("counter", "0"), meta.CreateOptions{}); err != nil {
		return err
	}
	backoff := retry.DefaultRetry
	backoff.Steps = 2000
	err := concurrently(workers, func(int) error {
		for range turns {
			err := retry.RetryOnConflict(backoff, func() error {
				object, err := maps.Get(ctx, "counter", meta.GetOptions{})
				if err != nil {
					return err
				}
				object.Data["value"] = fmt.Sprint(number(object.Data["value"]) + 1)
				_, err = maps.Update(ctx, object, meta.UpdateOptions{})
				return err
			})
			if err != nil {
				return err
			}
		}
		return nil
	})
	if err != nil {
		return err
	}
	object, err := maps.Get(ctx, "counter", meta.GetOptions{})
	if err != nil {
		return err
	}
	if found := number(object.Data["value"]); found != workers*turns {
		return fmt.Errorf("%d increments were acknowledged, but the counter is %d", workers*turns, found)
	}
	return nil
}

func large(ctx context.Context, s *server, namespace string) error {
	maps := s.maps(namespace)
	// Random letters, so that compression cannot make the object small.
	letters := make([]byte, 1000*1000)
	state := uint32(1)
	for at := range letters {
		state = state*1664525 + 1013904223
		letters[at] = 'a' + byte(state>>24)%26
	}
	if _, err := maps.Create(ctx, configMap("large", string(letters)), meta.CreateOptions{}); err != nil {
		return err
	}
	list, err := maps.List(ctx, meta.ListOptions{FieldSelector: "metadata.name=large"})
	if err != nil {
		return err
	}
	if len(list.Items) != 1 || list.Items[0].Data["value"] != string(letters) {
		return errors.New("the listed object differs from the written object")
	}
	return nil
}

// A watchEvent is one event of a watch on config maps, reduced to what the checks compare.
type watchEvent struct {
	kind    watch.EventType
	name    string
	value   string
	version int64
}

// receive returns the next count events of a watch on config maps, without bookmarks.
func receive(ctx context.Context, w watch.Interface, count int) ([]watchEvent, error) {
	defer w.Stop()
	var events []watchEvent
	for len(events) < count {
		select {
		case event, open := <-w.ResultChan():
			if !open {
				return events, fmt.Errorf("the watch ended after %d of %d events", len(events), count)
			}
			switch object := event.Object.(type) {
			case *core.ConfigMap:
				if event.Type != watch.Bookmark {
					events = append(events, watchEvent{event.Type, object.Name, object.Data["value"], version(object.ResourceVersion)})
				}
			default:
				return events, fmt.Errorf("after %d of %d events: %v", len(events), count, apierrors.FromObject(event.Object))
			}
		case <-ctx.Done():
			return events, fmt.Errorf("%d of %d events: %w", len(events), count, ctx.Err())
		}
	}
	return events, nil
}

// changeObjects creates objects, updates them and deletes some. It returns the events that a watch must deliver.
func changeObjects(ctx context.Context, maps corev1.ConfigMapInterface, prefix string) ([]watchEvent, error) {
	var events []watchEvent
	for number := range 6 {
		object, err := maps.Create(ctx, configMap(fmt.Sprintf("%s%d", prefix, number), "0"), meta.CreateOptions{})
		if err != nil {
			return nil, err
		}
		events = append(events, watchEvent{watch.Added, object.Name, "0", version(object.ResourceVersion)})
		for turn := 1; turn <= 3; turn++ {
			object.Data["value"] = fmt.Sprint(turn)
			if object, err = maps.Update(ctx, object, meta.UpdateOptions{}); err != nil {
				return nil, err
			}
			events = append(events, watchEvent{watch.Modified, object.Name, object.Data["value"], version(object.ResourceVersion)})
		}
		if number%2 == 0 {
			if err := maps.Delete(ctx, object.Name, meta.DeleteOptions{}); err != nil {
				return nil, err
			}
			// Only the watch shows the version of a deletion.
			events = append(events, watchEvent{watch.Deleted, object.Name, "3", 0})
		}
	}
	return events, nil
}

// compareEvents returns an error unless the events are the expected ones, at rising versions.
func compareEvents(found, expected []watchEvent) error {
	if len(found) != len(expected) {
		return fmt.Errorf("%d events, not %d", len(found), len(expected))
	}
	last := int64(0)
	for number, event := range found {
		if event.version <= last {
			return fmt.Errorf("event %d is of version %d, after %d", number, event.version, last)
		}
		last = event.version
		if expected[number].version == 0 {
			event.version = 0
		}
		if event != expected[number] {
			return fmt.Errorf("event %d is %v, not %v", number, event, expected[number])
		}
	}
	return nil
}

func watches(ctx context.Context, s *server, namespace string) error {
	maps := s.maps(namespace)
	list, err := maps.List(ctx, meta.ListOptions{})
	if err != nil {
		return err
	}
	// These watches begin before the changes, and another one after them.
	const before = 4
	failures := make(chan error, before)
	received := make([][]watchEvent, before)
	var open []watch.Interface
	for range before {
		w, err := maps.Watch(ctx, meta.ListOptions{ResourceVersion: list.ResourceVersion, AllowWatchBookmarks: true})
		if err != nil {
			return err
		}
		open = append(open, w)
	}
	const count = 6*4 + 3
	for number, w := range open {
		go func() {
			var err error
			received[number], err = receive(ctx, w, count)
			failures <- err
		}()
	}
	expected, err := changeObjects(ctx, maps, "w")
	if err != nil {
		return err
	}
	for range before {
		if err := <-failures; err != nil {
			return err
		}
	}
	w, err := maps.Watch(ctx, meta.ListOptions{ResourceVersion: list.ResourceVersion})
	if err != nil {
		return err
	}
	late, err := receive(ctx, w, count)
	if err != nil {
		return fmt.Errorf("a watch that began later: %w", err)
	}
	for _, events := range append(received, late) {
		if err := compareEvents(events, expected); err != nil {
			return err
		}
	}
	return nil
}

func selected(ctx context.Context, s *server, namespace string) error {
	maps := s.maps(namespace)
	w, err := maps.Watch(ctx, meta.ListOptions{LabelSelector: "in=yes"})
	if err != nil {
		return err
	}
	object, err := maps.Create(ctx, configMap("a", "0"), meta.CreateOptions{})
	if err != nil {
		return err
	}
	for turn, in := range []string{"yes", "yes", "no", "yes"} {
		object.Labels = map[string]string{"in": in}
		object.Data["value"] = fmt.Sprint(turn)
		if object, err = maps.Update(ctx, object, meta.UpdateOptions{}); err != nil {
			return err
		}
	}
	if err := maps.Delete(ctx, "a", meta.DeleteOptions{}); err != nil {
		return err
	}
	events, err := receive(ctx, w, 5)
	if err != nil {
		return err
	}
	var kinds []watch.EventType
	for _, event := range events {
		kinds = append(kinds, event.kind)
	}
	expected := []watch.EventType{watch.Added, watch.Modified, watch.Deleted, watch.Added, watch.Deleted}
	if !slices.Equal(kinds, expected) {
		return fmt.Errorf("%v, not %v", kinds, expected)
	}
	return nil
}

func resumed(ctx context.Context, s *server, namespace string) error {
	maps := s.maps(namespace)
	list, err := maps.List(ctx, meta.ListOptions{})
	if err != nil {
		return err
	}
	expected, err := changeObjects(ctx, maps, "r")
	if err != nil {
		return err
	}
	var events []watchEvent
	from := list.ResourceVersion
	for len(events) < len(expected) {
		w, err := maps.Watch(ctx, meta.ListOptions{ResourceVersion: from})
		if err != nil {
			return err
		}
		next, err := receive(ctx, w, min(4, len(expected)-len(events)))
		if err != nil {
			return err
		}
		events = append(events, next...)
		from = fmt.Sprint(events[len(events)-1].version)
	}
	return compareEvents(events, expected)
}

func initial(ctx context.Context, s *server, namespace string) error {
	maps := s.maps(namespace)
	missing := map[string]bool{}
	for number := range 30 {
		object, err := maps.Create(ctx, configMap(fmt.Sprintf("i%02d", number), "0"), meta.CreateOptions{})
		if err != nil {
			return err
		}
		missing[object.Name] = true
	}
	yes := true
	w, err := maps.Watch(ctx, meta.ListOptions{SendInitialEvents: &yes, AllowWatchBookmarks: true,
		ResourceVersionMatch: meta.ResourceVersionMatchNotOlderThan})
	if err != nil {
		return err
	}
	defer w.Stop()
	for event := range w.ResultChan() {
		object, ok := event.Object.(*core.ConfigMap)
		switch {
		case !ok:
			return apierrors.FromObject(event.Object)
		case event.Type == watch.Added:
			delete(missing, object.Name)
		case event.Type == watch.Bookmark && object.Annotations[meta.InitialEventsAnnotationKey] == "true":
			if len(missing) > 0 {
				return fmt.Errorf("the initial events ended without %d objects", len(missing))
			}
			return nil
		}
	}
	return errors.New("the watch ended")
}

func listed(ctx context.Context, s *server, namespace string) error {
	maps := s.maps(namespace)
	for number := range 20 {
		object := configMap(fmt.Sprintf("l%02d", number), "0")
		object.Labels = map[string]string{"third": fmt.Sprint(number % 3)}
		object, err := maps.Create(ctx, object, meta.CreateOptions{})
		if err != nil {
			return err
		}
		for what, options := range map[string]meta.ListOptions{
			"the newest":     {},
			"not older than": {ResourceVersion: object.ResourceVersion, ResourceVersionMatch: meta.ResourceVersionMatchNotOlderThan},
			"exactly":        {ResourceVersion: object.ResourceVersion, ResourceVersionMatch: meta.ResourceVersionMatchExact},
		} {
			list, err := maps.List(ctx, options)
			if err != nil {
				return fmt.Errorf("%s: %w", what, err)
			}
			if len(list.Items) != number+1 {
				return fmt.Errorf("%s: %d objects, not %d", what, len(list.Items), number+1)
			}
			if version(list.ResourceVersion) < version(object.ResourceVersion) {
				return fmt.Errorf("%s: the list has version %s, but version %s was written before", what, list.ResourceVersion, object.ResourceVersion)
			}
		}
	}
	list, err := maps.List(ctx, meta.ListOptions{LabelSelector: "third=1"})
	if err != nil {
		return err
	}
	if len(list.Items) != 7 {
		return fmt.Errorf("by label: %d objects, not 7", len(list.Items))
	}
	// A list at version 0 is answered from the cache, which may be behind, so its content is not checked.
	if _, err = maps.List(ctx, meta.ListOptions{ResourceVersion: "0"}); err != nil {
		return err
	}
	if err := maps.DeleteCollection(ctx, meta.DeleteOptions{}, meta.ListOptions{LabelSelector: "third=1"}); err != nil {
		return err
	}
	list, err = maps.List(ctx, meta.ListOptions{})
	if err != nil {
		return err
	}
	if len(list.Items) != 13 {
		return fmt.Errorf("after a collection was deleted: %d objects, not 13", len(list.Items))
	}
	return nil
}

func paged(ctx context.Context, s *server, namespace string) error {
	maps := s.maps(namespace)
	const all, page = 125, 20
	var expected []string
	for number := range all {
		expected = append(expected, fmt.Sprintf("p%03d", number))
	}
	if err := concurrently(8, func(worker int) error {
		for number := worker; number < all; number += 8 {
			if _, err := maps.Create(ctx, configMap(expected[number], "0"), meta.CreateOptions{}); err != nil {
				return err
			}
		}
		return nil
	}); err != nil {
		return err
	}
	var found []string
	options := meta.ListOptions{Limit: page}
	first := ""
	for {
		list, err := maps.List(ctx, options)
		if err != nil {
			return err
		}
		for _, object := range list.Items {
			if object.Data["value"] != "0" {
				return fmt.Errorf("a page shows a write that was made after the first page was read: %s", object.Name)
			}
			found = append(found, object.Name)
		}
		if first == "" {
			first = list.ResourceVersion
		}
		if list.ResourceVersion != first {
			return fmt.Errorf("a page of version %s after one of %s", list.ResourceVersion, first)
		}
		if list.Continue == "" {
			break
		}
		if left := list.RemainingItemCount; left == nil || *left != int64(all-len(found)) {
			return fmt.Errorf("after %d of %d, the remaining count is %v", len(found), all, left)
		}
		// The following pages must not show these changes.
		middle := len(found) / page
		if err := maps.Delete(ctx, expected[all-middle], meta.DeleteOptions{}); err != nil {
			return err
		}
		if _, err := maps.Create(ctx, configMap(fmt.Sprintf("p%03da", all-10-middle), "1"), meta.CreateOptions{}); err != nil {
			return err
		}
		if _, err := maps.Update(ctx, configMap(expected[all-20-middle], "1"), meta.UpdateOptions{}); err != nil {
			return err
		}
		options.Continue = list.Continue
	}
	if !slices.Equal(found, expected) {
		return fmt.Errorf("the %d listed names differ from the %d that existed when the first page was read", len(found), all)
	}
	return nil
}

func pagedUncached(ctx context.Context, s *server, namespace string) error {
	const all, page = 60, 7
	client := s.core.CoreV1().Events(namespace)
	var expected []string
	for number := range all {
		event := someEvent(namespace, fmt.Sprintf("e%03d", number))
		if _, err := client.Create(ctx, event, meta.CreateOptions{}); err != nil {
			return err
		}
		expected = append(expected, event.Name)
	}
	var found []string
	options := meta.ListOptions{Limit: page}
	first := ""
	for {
		list, err := client.List(ctx, options)
		if err != nil {
			return err
		}
		for _, event := range list.Items {
			found = append(found, event.Name)
		}
		if first == "" {
			first = list.ResourceVersion
		}
		if list.ResourceVersion != first {
			return fmt.Errorf("a page of version %s after one of %s", list.ResourceVersion, first)
		}
		if list.Continue == "" {
			break
		}
		if left := list.RemainingItemCount; left == nil || *left != int64(all-len(found)) {
			return fmt.Errorf("after %d of %d, the remaining count is %v", len(found), all, left)
		}
		if err := client.Delete(ctx, expected[all-1-len(found)/page], meta.DeleteOptions{}); err != nil {
			return err
		}
		options.Continue = list.Continue
	}
	if !slices.Equal(found, expected) {
		return fmt.Errorf("the %d listed names differ from the %d that existed when the first page was read", len(found), all)
	}
	return nil
}

func exact(ctx context.Context, s *server, namespace string) error {
	maps := s.maps(namespace)
	// The objects at each version, according to the answers to the writes.
	expectedAt := map[string][]string{}
	objects := map[string]string{}
	remember := func(version string) {
		var all []string
		for name, value := range objects {
			all = append(all, name+"="+value)
		}
		sort.Strings(all)
		expectedAt[version] = all
	}
	for number := range 25 {
		name := fmt.Sprintf("x%02d", number%10)
		object := configMap(name, fmt.Sprint(number))
		var err error
		if _, is := objects[name]; is {
			object, err = maps.Update(ctx, object, meta.UpdateOptions{})
		} else {
			object, err = maps.Create(ctx, object, meta.CreateOptions{})
		}
		if err != nil {
			return err
		}
		objects[name] = object.Data["value"]
		remember(object.ResourceVersion)
		if number%4 == 3 {
			if err := maps.Delete(ctx, name, meta.DeleteOptions{}); err != nil {
				return err
			}
			delete(objects, name)
		}
	}
	for version, expected := range expectedAt {
		list, err := maps.List(ctx, meta.ListOptions{ResourceVersion: version, ResourceVersionMatch: meta.ResourceVersionMatchExact})
		if err != nil {
			return fmt.Errorf("at %s: %w", version, err)
		}
		var found []string
		for _, object := range list.Items {
			found = append(found, object.Name+"="+object.Data["value"])
		}
		sort.Strings(found)
		if list.ResourceVersion != version || !slices.Equal(found, expected) {
			return fmt.Errorf("version %s has %v, but the list shows version %s with %v", version, expected, list.ResourceVersion, found)
		}
	}
	return nil
}

func addresses(ctx context.Context, s *server, namespace string) error {
	const all = 24
	var mu sync.Mutex
	owners := map[string]string{}
	return concurrently(all, func(number int) error {
		service := &core.Service{ObjectMeta: meta.ObjectMeta{Name: fmt.Sprintf("s%d", number)},
			Spec: core.ServiceSpec{Type: core.ServiceTypeNodePort, Ports: []core.ServicePort{{Port: 80}}}}
		service, err := s.core.CoreV1().Services(namespace).Create(ctx, service, meta.CreateOptions{})
		if err != nil {
			return err
		}
		mu.Lock()
		defer mu.Unlock()
		for _, address := range []string{service.Spec.ClusterIP, fmt.Sprint(service.Spec.Ports[0].NodePort)} {
			if other, is := owners[address]; is || address == "" || address == "0" {
				return fmt.Errorf("%s and %s both have %q", service.Name, other, address)
			}
			owners[address] = service.Name
		}
		return nil
	})
}
