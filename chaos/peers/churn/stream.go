package main

// The command `stream`: the RangeStream over all pods with which Kubernetes 1.37 fills a watch cache.

import (
	"context"
	"flag"
	"fmt"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// The pods that are listed have a namespace of their own, so that the list has none of the newer ones.
const oldPodPrefix = "/registry/pods/old/"

const streamTimeout = 5 * time.Minute

type streamReport struct {
	// The mean time of one list, and its bytes.
	Seconds  float64        `json:"seconds"`
	Bytes    int64          `json:"bytes"`
	Problems map[string]int `json:"problems"`
}

func stream() func() {
	podKB := flag.Int("pod-kb", 30, "the size of a pod: 10, 30 or 100")
	count := flag.Int("pods", 4000, "the running pods that are written, in random order, and then listed")
	newerBytes := flag.Int64("newer-bytes", 0, "the bytes of other pods that are written between that and the lists")
	return func() {
		lives := readRecording().podsOf(*podKB)
		clients := connect(*endpoints)
		markAsKubernetes(clients)

		old := newKind(oldPodPrefix, *count, false)
		old.write = func(o *object) error {
			return old.put(o.id%len(clients), o, lives[o.id%len(lives)].value(o.id, ready))
		}
		old.createAll()

		var problems problems
		newer := newPods(lives, 4*createdAtOnce, len(clients), false, &problems)
		forEach(createdAtOnce, createdAtOnce, func(int) {
			for newer.bytes.Load() < *newerBytes {
				check(newer.writeNext())
			}
		})

		// Each server is asked once, because a second list would find what the first has left in caches.
		var total time.Duration
		for _, client := range old.clients {
			total += timeList(client, *count)
		}
		printReport(streamReport{total.Seconds() / float64(len(clients)), old.bytes.Load(), problems.counts()})
	}
}

func timeList(client *clientv3.Client, count int) time.Duration {
	ctx, cancel := context.WithTimeout(context.Background(), streamTimeout)
	defer cancel()
	// This read waits until the server has applied all writes, so that the list does not.
	must(client.Get(ctx, oldPodPrefix))
	began := time.Now()
	listed := 0
	for part := range must(client.GetStream(ctx, oldPodPrefix, clientv3.WithPrefix())) {
		check(part.Err())
		listed += len(part.GetKvs())
	}
	if listed != count {
		check(fmt.Errorf("%d of %d pods were listed", listed, count))
	}
	return time.Since(began)
}
