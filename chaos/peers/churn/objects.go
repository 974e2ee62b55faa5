package main

// The commands `fill` and `list`.

import (
	"crypto/rand"
	"flag"
	"fmt"
	mathrand "math/rand/v2"
	"slices"
	"strings"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

const objectPrefix = "/objects/"

// fill writes objects in a random order. So neighbouring keys are written at different times, as in any old cluster.
func fill() func() {
	count := flag.Int("objects", 1000, "the number of objects")
	size := flag.Int("value-bytes", 1000, "the size of each")
	isEncrypted := flag.Bool("encrypt", false, "write values that do not compress")
	return func() {
		client := mainStore.connect()[0]
		refuseKubernetes(client)
		// etcd keeps its last 10,000 requests in memory, so larger ones would make it hold all objects twice.
		const transactionBytes = 10_000
		atOnce := max(1, transactionBytes/max(1, *size))
		transactions := slices.Collect(slices.Chunk(mathrand.Perm(*count), atOnce))
		forEach(len(transactions), createdAtOnce, func(i int) {
			var puts []clientv3.Op
			for _, number := range transactions[i] {
				key := fmt.Sprintf("%snamespace-%04d/object-%09d", objectPrefix, number/1000, number)
				puts = append(puts, clientv3.OpPut(key, syntheticValue(*size, *isEncrypted)))
			}
			ctx, cancel := callContext()
			defer cancel()
			must(client.Txn(ctx).Then(puts...).Commit())
		})
	}
}

// syntheticValue returns random bytes. Unless they stand for encrypted ones, a fixed text replaces three quarters of them.
func syntheticValue(size int, isEncrypted bool) string {
	value := make([]byte, size)
	must(rand.Read(value))
	const randomBytes = 32
	text := strings.Repeat(`"namespace":"default","labels":{`, 3)
	for at := randomBytes; !isEncrypted && at < size; at += randomBytes + len(text) {
		copy(value[at:], text)
	}
	return string(value)
}

type listReport struct {
	Seconds float64 `json:"seconds"`
	Objects int     `json:"objects"`
}

// list reads what `fill` has written, as an API server does: in pages, all at the revision of the first.
func list() func() {
	limit := flag.Int64("page", 500, "the objects in a page")
	return func() {
		client := mainStore.connect()[0]
		var report listReport
		var revision int64
		end := clientv3.WithRange(clientv3.GetPrefixRangeEnd(objectPrefix))
		began := time.Now()
		for from := objectPrefix; ; {
			ctx, cancel := callContext()
			page := must(client.Get(ctx, from, end, clientv3.WithLimit(*limit), clientv3.WithRev(revision)))
			cancel()
			report.Objects += len(page.Kvs)
			if !page.More {
				break
			}
			if revision == 0 {
				revision = page.Header.Revision
			}
			from = string(page.Kvs[len(page.Kvs)-1].Key) + "\x00"
		}
		report.Seconds = time.Since(began).Seconds()
		printReport(report)
	}
}
