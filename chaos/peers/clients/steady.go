package main

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"flag"
	"fmt"
	"os"
	"os/signal"
	"strconv"
	"sync"
	"syscall"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

const (
	steadyReaders = 4
	steadyWriters = 4
	// The timeout of each call, long enough for a failover or a restart of the servers.
	steadyTimeout = 30 * time.Second
)

var (
	steadyPause        = flag.Duration("pause", time.Millisecond, "the `TIME` between two calls of one steady client")
	steadyLinearizable = flag.Bool("linearizable", false, "no serializable reads: behind a load balancer they may go back")
	steadyCertificates = flag.String("certificates", "", "a `DIR` with ca.crt, tls.crt and tls.key for the steady load")
)

// clientTLS returns nil if no certificates are given.
func clientTLS() *tls.Config {
	dir := *steadyCertificates
	if dir == "" {
		return nil
	}
	pair, err := tls.LoadX509KeyPair(dir+"/tls.crt", dir+"/tls.key")
	if err != nil {
		panic(err)
	}
	authority, err := os.ReadFile(dir + "/ca.crt")
	if err != nil {
		panic(err)
	}
	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM(authority)
	return &tls.Config{Certificates: []tls.Certificate{pair}, RootCAs: roots}
}

// report holds the results of a steady run. Failed calls are only counted, because only the test that injects the
// faults knows how many failures are acceptable.
type report struct {
	Reads        int      `json:"reads"`
	FailedReads  int      `json:"failed_reads"`
	Writes       int      `json:"writes"`
	FailedWrites int      `json:"failed_writes"`
	LongestMs    int64    `json:"longest_ms"`
	Events       int      `json:"events"`
	Problems     []string `json:"problems"`
	mu           sync.Mutex
}

func (r *report) problem(format string, args ...any) {
	r.mu.Lock()
	defer r.mu.Unlock()
	// The first ten problems are enough to find the cause.
	if len(r.Problems) < 10 {
		r.Problems = append(r.Problems, fmt.Sprintf(format, args...))
	}
}

func (r *report) call(count, failed *int, began time.Time, err error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	*count++
	if err != nil {
		*failed++
		fmt.Fprintf(os.Stderr, "%s: %v\n", time.Now().Format("15:04:05.000"), err)
	}
	r.LongestMs = max(r.LongestMs, time.Since(began).Milliseconds())
}

// steady reads, writes, watches and renews a lease, as an API server does, for the given time or until SIGTERM. Each
// activity has its own client, which retries only requests that are safe to repeat. Once the servers answer, steady
// prints the line "steady".
func steady(endpoints []string, duration time.Duration) bool {
	ctx, cancel := context.WithTimeout(context.Background(), duration+2*steadyTimeout)
	defer cancel()
	secure := clientTLS()
	newClient := func() *clientv3.Client {
		client, err := clientv3.New(clientv3.Config{Endpoints: endpoints, DialTimeout: 10 * time.Second, Context: ctx, TLS: secure})
		if err != nil {
			panic(err)
		}
		return client
	}
	report := &report{Problems: []string{}}
	signalled, release := signal.NotifyContext(ctx, syscall.SIGTERM)
	defer release()
	until, finish := context.WithTimeout(signalled, duration)
	defer finish()
	begin, err := newClient().Put(ctx, "steady/begin", "")
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		return false
	}
	fmt.Println("steady")

	var callers sync.WaitGroup
	for range steadyReaders {
		callers.Go(func() { steadyReads(ctx, newClient(), report, until) })
	}
	acknowledged := make([]map[string]int64, steadyWriters)
	for n := range steadyWriters {
		callers.Go(func() { acknowledged[n] = steadyWrites(ctx, newClient(), report, until, n) })
	}
	var others sync.WaitGroup
	others.Go(func() { steadyLease(ctx, newClient(), report, until) })
	seen, stop := make(chan map[string]int64), make(chan int64, 1)
	go func() { seen <- steadyWatch(ctx, newClient(), report, begin.Header.Revision+1, stop) }()
	callers.Wait()
	others.Wait()

	end, err := newClient().Put(ctx, "steady/end", "")
	if err != nil {
		report.problem("the last write failed: %v", err)
	} else {
		stop <- end.Header.Revision
		events := <-seen
		for _, writes := range acknowledged {
			for value, revision := range writes {
				if events[value] != revision {
					report.problem("%s was acknowledged at revision %d, but the watch delivered it at %d", value, revision, events[value])
				}
			}
		}
	}
	page, _ := json.Marshal(report)
	fmt.Println(string(page))
	return len(report.Problems) == 0
}

func steadyReads(ctx context.Context, client *clientv3.Client, report *report, until context.Context) {
	newest := int64(0)
	for n := 0; until.Err() == nil; n++ {
		var ops []clientv3.OpOption
		if n%2 == 1 && !*steadyLinearizable {
			ops = append(ops, clientv3.WithSerializable())
		}
		began := time.Now()
		call, cancel := context.WithTimeout(ctx, steadyTimeout)
		got, err := client.Get(call, "steady/begin", ops...)
		cancel()
		report.call(&report.Reads, &report.FailedReads, began, err)
		if err == nil {
			if got.Header.Revision < newest {
				report.problem("a client that had read revision %d read revision %d later", newest, got.Header.Revision)
			}
			newest = max(newest, got.Header.Revision)
		}
		time.Sleep(*steadyPause)
	}
}

// steadyWrites returns the acknowledged values with their revisions. No value is written twice.
func steadyWrites(ctx context.Context, client *clientv3.Client, report *report, until context.Context, writer int) map[string]int64 {
	acknowledged := map[string]int64{}
	key := "steady/" + strconv.Itoa(writer)
	for n := 0; until.Err() == nil; n++ {
		value := fmt.Sprintf("%d/%d", writer, n)
		began := time.Now()
		call, cancel := context.WithTimeout(ctx, steadyTimeout)
		put, err := client.Put(call, key, value)
		cancel()
		report.call(&report.Writes, &report.FailedWrites, began, err)
		if err == nil {
			acknowledged[value] = put.Header.Revision
		}
		time.Sleep(*steadyPause)
	}
	return acknowledged
}

// steadyWatch watches until it has seen the revision that is sent on the channel stop. It returns the revision of each
// value that the watch delivered.
func steadyWatch(ctx context.Context, client *clientv3.Client, report *report, from int64, stop chan int64) map[string]int64 {
	seen, last, end := map[string]int64{}, from-1, int64(0)
	events := client.Watch(clientv3.WithRequireLeader(ctx), "steady/", clientv3.WithPrefix(), clientv3.WithRev(from))
	for end == 0 || last < end {
		select {
		case end = <-stop:
		case response, ok := <-events:
			if !ok || response.Err() != nil {
				report.problem("the watch ended at %d of %d: %v", last, end, response.Err())
				return seen
			}
			for _, event := range response.Events {
				if event.Kv.ModRevision <= last {
					report.problem("the watch delivered revision %d after %d", event.Kv.ModRevision, last)
				}
				last = event.Kv.ModRevision
				if value := string(event.Kv.Value); value != "" {
					if before, ok := seen[value]; ok {
						report.problem("%s was written twice: at revision %d and at %d", value, before, last)
					}
					seen[value] = last
				}
				report.Events++
			}
		}
	}
	return seen
}

func steadyLease(ctx context.Context, client *clientv3.Client, report *report, until context.Context) {
	lease, err := client.Grant(ctx, 20)
	if err != nil {
		report.problem("the lease is not granted: %v", err)
		return
	}
	renewals, err := client.KeepAlive(ctx, lease.ID)
	if err != nil {
		report.problem("the lease cannot be renewed: %v", err)
		return
	}
	for {
		select {
		case renewal, ok := <-renewals:
			if !ok || renewal.TTL <= 0 {
				report.problem("the client gave up the lease: %v", renewal)
				return
			}
		case <-until.Done():
			if left, err := client.TimeToLive(ctx, lease.ID); err != nil || left.TTL <= 0 {
				report.problem("the lease is gone: %v (%v)", left, err)
			}
			return
		}
	}
}
