package main

import (
	"context"
	"flag"
	"fmt"
	"slices"
	"time"

	batch "k8s.io/api/batch/v1"
	core "k8s.io/api/core/v1"
	meta "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/types"
	"k8s.io/apimachinery/pkg/watch"
)

// latency measures what the users of a cluster wait for: an update, a get, and jobs. It needs a job controller.
func latency(flags *flag.FlagSet) func(context.Context, []*server) error {
	count := flags.Int("count", 200, "number of updates, and of gets")
	jobs := flags.Int("jobs", 500, "number of jobs")
	return func(ctx context.Context, servers []*server) error {
		s := servers[0]
		// The first job shows that the controller has started, so that its start is in no figure.
		if _, err := s.runJobs(ctx, "first", 1); err != nil {
			return err
		}
		maps := s.maps("first")
		object, err := maps.Create(ctx, configMap("changes", "0"), meta.CreateOptions{})
		if err != nil {
			return err
		}
		var updates, gets latencies
		for number := range *count {
			object.Data["value"] = fmt.Sprint(number + 1)
			begun := time.Now()
			if _, err = maps.Update(ctx, object, meta.UpdateOptions{}); err != nil {
				return err
			}
			written := time.Now()
			if object, err = maps.Get(ctx, object.Name, meta.GetOptions{}); err != nil {
				return err
			}
			updates, gets = append(updates, written.Sub(begun)), append(gets, time.Since(written))
		}
		took, err := s.runJobs(ctx, "jobs", *jobs)
		if err != nil {
			return err
		}
		fmt.Printf("update, ms: %.2f\nget, ms: %.2f\njobs, s: %.2f\n", updates.percentileMs(50), gets.percentileMs(50), took.Seconds())
		return nil
	}
}

func (l latencies) percentileMs(percent int) float64 {
	slices.Sort(l)
	return l[(len(l)-1)*percent/100].Seconds() * 1000
}

// runJobs creates jobs of one pod each in a new namespace, and returns the time until all are complete. It stands in
// for the kubelets: each pod succeeds as soon as it exists.
func (s *server) runJobs(ctx context.Context, namespace string, count int) (time.Duration, error) {
	if err := s.namespace(ctx, namespace); err != nil {
		return 0, err
	}
	ctx, fail := context.WithCancelCause(ctx)
	defer fail(nil)
	jobs, pods := s.core.BatchV1().Jobs(namespace), s.core.CoreV1().Pods(namespace)
	// Any version will do, because the namespace is empty.
	jobEvents, err := jobs.Watch(ctx, meta.ListOptions{ResourceVersion: "0"})
	if err != nil {
		return 0, err
	}
	podEvents, err := pods.Watch(ctx, meta.ListOptions{ResourceVersion: "0"})
	if err != nil {
		return 0, err
	}
	begun := time.Now()
	const creators = 10
	for first := range creators {
		go func() {
			for number := first; number < count; number += creators {
				job := &batch.Job{ObjectMeta: meta.ObjectMeta{Name: fmt.Sprint("job", number)}}
				job.Spec.Template.Spec = core.PodSpec{
					RestartPolicy: core.RestartPolicyNever,
					Containers:    []core.Container{{Name: "work", Image: "none"}},
				}
				if _, err := jobs.Create(ctx, job, meta.CreateOptions{}); err != nil {
					fail(err)
				}
			}
		}()
	}
	for complete := map[string]bool{}; len(complete) < count; {
		var event watch.Event
		select {
		case event = <-jobEvents.ResultChan():
		case event = <-podEvents.ResultChan():
		}
		switch object := event.Object.(type) {
		case *batch.Job:
			if object.Status.CompletionTime != nil {
				complete[object.Name] = true
			}
		case *core.Pod:
			if event.Type == watch.Added {
				go func() {
					patch := []byte(`{"status":{"phase":"Succeeded"}}`)
					if _, err := pods.Patch(ctx, object.Name, types.MergePatchType, patch, meta.PatchOptions{}, "status"); err != nil {
						fail(err)
					}
				}()
			}
		default:
			return 0, fmt.Errorf("a watch ended after %d jobs (%v): %w", len(complete), object, context.Cause(ctx))
		}
	}
	return time.Since(begun), nil
}
