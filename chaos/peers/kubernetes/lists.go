package main

import (
	"context"
	"flag"
	"fmt"
	"time"

	core "k8s.io/api/core/v1"
	meta "k8s.io/apimachinery/pkg/apis/meta/v1"
)

// lists measures consistent lists right after a write. The API server answers them from its watch cache, as soon as the
// cache is known to be as new as the storage. After a write to the listed resource, the watch event of that write
// proves this. After a write to another resource, the cache must wait for a progress notification on its watch.
func lists(flags *flag.FlagSet) func(context.Context, []*server) error {
	count := flags.Int("count", 300, "number of lists after writes of each kind")
	others := flags.Int("objects", 50, "number of other objects in the namespace")
	limit := flags.Duration("p99", 0, "fail if a 99th percentile is above this")
	namespace := flags.String("namespace", "lists", "the namespace to create and use")
	return func(ctx context.Context, servers []*server) error {
		s := servers[0]
		if err := s.namespace(ctx, *namespace); err != nil {
			return err
		}
		maps := s.maps(*namespace)
		for number := range *others {
			if _, err := maps.Create(ctx, configMap(fmt.Sprintf("other%04d", number), "0"), meta.CreateOptions{}); err != nil {
				return err
			}
		}
		object, err := maps.Create(ctx, configMap("changes", "0"), meta.CreateOptions{})
		if err != nil {
			return err
		}
		secrets := s.core.CoreV1().Secrets(*namespace)
		secret, err := secrets.Create(ctx, &core.Secret{ObjectMeta: meta.ObjectMeta{Name: "changes"}, StringData: map[string]string{}}, meta.CreateOptions{})
		if err != nil {
			return err
		}
		var wrote, same, other latencies
		for number := range 2 * *count {
			begun := time.Now()
			var at string
			if number%2 == 0 {
				object.Data["value"] = fmt.Sprint(number)
				if object, err = maps.Update(ctx, object, meta.UpdateOptions{}); err != nil {
					return err
				}
				at = object.ResourceVersion
			} else {
				secret.StringData = map[string]string{"value": fmt.Sprint(number)}
				if secret, err = secrets.Update(ctx, secret, meta.UpdateOptions{}); err != nil {
					return err
				}
				at = secret.ResourceVersion
			}
			written := time.Now()
			list, err := maps.List(ctx, meta.ListOptions{})
			if err != nil {
				return err
			}
			took := time.Since(written)
			// Skip the first requests, because they also open the connection.
			if number > 1 {
				wrote = append(wrote, written.Sub(begun))
				if number%2 == 0 {
					same = append(same, took)
				} else {
					other = append(other, took)
				}
			}
			if version(list.ResourceVersion) < version(at) {
				return fmt.Errorf("the list has version %s, but version %s was acknowledged before", list.ResourceVersion, at)
			}
			if len(list.Items) != *others+1 || list.Items[0].Data["value"] != object.Data["value"] {
				return fmt.Errorf("the list does not have a write that was acknowledged before")
			}
		}
		fmt.Printf("writes: %v\n", wrote)
		fmt.Printf("consistent lists right after a write of their kind: %v\n", same)
		fmt.Printf("consistent lists right after a write of another kind: %v\n", other)
		for _, sort := range []latencies{same, other} {
			if p99 := sort[min(int(0.99*float64(len(sort))), len(sort)-1)]; *limit > 0 && p99 > *limit {
				return fmt.Errorf("a 99th percentile is %v, above %v", p99, *limit)
			}
		}
		return nil
	}
}
