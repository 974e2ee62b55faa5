package main

// The command `load`.

import (
	"errors"
	"flag"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// A kubelet renews its node's lease once in this many seconds.
const renewalSeconds = 10

type loadReport struct {
	// The length of the measured time, and what was acknowledged in it.
	Seconds     float64 `json:"seconds"`
	Writes      int64   `json:"writes"`
	PodWrites   int64   `json:"pod_writes"`
	LeaseWrites int64   `json:"lease_writes"`
	Bytes       int64   `json:"bytes"`
	// The latency of the writes of all kinds that began in that time.
	P99     float64 `json:"p99_ms"`
	P999    float64 `json:"p999_ms"`
	Longest float64 `json:"longest_ms"`
	// The slowest tenth of these latencies, from which the caller can compute the p99 of several runs.
	Slowest []float64 `json:"slowest_ms"`
	// What went wrong, and how often. This includes the warm-up.
	Problems map[string]int `json:"problems"`
}

// load prints the lines `begin` and `end` around the measured time, so that its caller can read the servers' counters.
func load() func() {
	podKB := flag.Int("pod-kb", 30, "the size of a pod: 10, 30 or 100")
	podClients := flag.Int("pod-clients", 0, "closed loop: the writes of pods in flight")
	podRate := flag.Int("pod-rate", 0, "open loop: the writes of pods a second, nine in the life of each")
	leaseRate := flag.Int("lease-rate", 0, "the renewals of node leases a second")
	nodes := flag.Int("nodes", 0, "instead of --lease-rate: the nodes whose leases are renewed, with a cheap client and without TLS")
	eventRate := flag.Int("event-rate", 0, "the new events a second; they expire after two intervals of --compact-every")
	mixedClients := flag.Int("mixed-clients", 0, "closed loop: the writes in flight, of all kinds in the proportions of --mix")
	mixText := flag.String("mix", "1:1:1", "the writes of `PODS:LEASES:EVENTS` in each round of --mixed-clients")
	isEncrypted := flag.Bool("encrypt", false, "encrypt all values")
	isWatched := flag.Bool("watch", false, "each API server watches each kind")
	compactEvery := flag.Duration("compact-every", 0, "the interval of compactions; 0 means none")
	warmUp := flag.Duration("warm-up", 2*time.Second, "the time of load before the measured time")
	duration := flag.Duration("duration", 10*time.Second, "the measured time")
	hasOwnPrefix := flag.Bool("own-prefix", false, "write only below "+ownPrefix+", and refuse a store that holds any other key")
	overrides = map[string]*string{
		podPrefix:   flag.String("pods-endpoints", "", "the `URL`s of the storage of pods, if they have their own"),
		leasePrefix: flag.String("leases-endpoints", "", "the `URL`s of the storage of leases, if they have their own"),
		eventPrefix: flag.String("events-endpoints", "", "the `URL`s of the storage of events, if they have their own"),
	}
	return func() {
		if *podClients <= 0 && *podRate <= 0 && *mixedClients <= 0 {
			check(errors.New("give --pod-clients, --pod-rate or --mixed-clients"))
		}
		if *nodes > 0 && (*leaseRate > 0 || *mixedClients > 0 || *isEncrypted) {
			check(errors.New("--nodes excludes --lease-rate, --mixed-clients and --encrypt"))
		}
		hasEvents := *eventRate > 0 || *mixedClients > 0
		if hasEvents && *compactEvery < time.Second {
			check(errors.New("events need --compact-every of a second or more"))
		}
		recorded := readRecording()
		if *hasOwnPrefix {
			keyRoot = ownPrefix
			for kindPrefix := range overrides {
				check(refuseForeignKeys(storeOf(kindPrefix).connect()))
			}
		} else {
			markAsKubernetes(mainStore.connect())
		}
		r := &run{}

		servers := strings.Count(storeOf(podPrefix).urls, ",") + 1
		// There are so many pods that a write seldom has to wait for the previous write of its pod.
		podCount := max(*podRate, 4**podClients, *mixedClients)
		r.pods = newPods(recorded.podsOf(*podKB), podCount, servers, *isEncrypted, &r.problems)
		rates := map[*kind]int{r.pods: *podRate}
		var events *kind
		var renewals *kubelets
		if *nodes > 0 {
			renewals = newKubelets(recorded.Lease, *nodes)
			r.leases = renewals.leases
			rates[r.leases] = 0
		} else if count := max(*leaseRate*renewalSeconds, 2**mixedClients); count > 0 {
			r.leases = newLeases(recorded.Lease, count, *isEncrypted)
			rates[r.leases] = *leaseRate
		}
		if hasEvents {
			events = newEvents(recorded.Event, 2**compactEvery, *isEncrypted)
			rates[events] = *eventRate
		}
		r.kinds = slices.Collect(maps.Keys(rates))
		var watches []*watch
		if *isWatched {
			watches = r.startWatches()
		}

		for range *podClients {
			r.writers.Go(func() { r.closedLoop([]*kind{r.pods}) })
		}
		for range *mixedClients {
			round := newRound(*mixText, r.pods, r.leases, events)
			r.writers.Go(func() { r.closedLoop(round) })
		}
		for k, rate := range rates {
			r.writers.Go(func() { r.openLoop(k, rate) })
		}
		if renewals != nil {
			r.writers.Go(func() { renewals.renew(r) })
		}
		if *compactEvery > 0 {
			r.startCompactions(*compactEvery)
		}
		time.Sleep(*warmUp)
		report := r.measure(*duration)
		awaitWatches(watches, &r.problems)
		report.Problems = r.problems.counts()
		printReport(report)
	}
}

type run struct {
	pods, leases *kind
	kinds        []*kind
	writers      sync.WaitGroup
	problems     problems

	isMeasured, hasEnded           atomic.Bool
	writes, podWrites, leaseWrites atomic.Int64

	latenciesLock sync.Mutex
	latencies     []time.Duration
}

func (r *run) startWatches() []*watch {
	var watches []*watch
	for _, k := range r.kinds {
		for _, client := range k.clients {
			watches = append(watches, startWatch(k, client, &r.problems))
		}
	}
	return watches
}

// newRound returns the kinds of one client's writes, in a random order. Every client writes every kind, so the
// proportions hold however fast each store is, and the slowest store sets the pace.
func newRound(mix string, kinds ...*kind) []*kind {
	counts := strings.Split(mix, ":")
	if len(counts) != len(kinds) {
		check(errors.New("--mix needs three numbers, such as 1:4:4"))
	}
	var round []*kind
	for i, count := range counts {
		round = append(round, slices.Repeat(kinds[i:i+1], int(must(strconv.ParseUint(count, 10, 16))))...)
	}
	if len(round) == 0 {
		check(errors.New("--mix needs a number above zero"))
	}
	rand.Shuffle(len(round), func(i, j int) { round[i], round[j] = round[j], round[i] })
	return round
}

// closedLoop writes the kinds of a round in turn. It begins each write when the previous one is answered.
func (r *run) closedLoop(round []*kind) {
	for i := 0; !r.hasEnded.Load(); i++ {
		r.write(round[i%len(round)], time.Now())
	}
}

// openLoop begins writes at random times, whether or not earlier ones are answered. All runs have the same times.
func (r *run) openLoop(k *kind, rate int) {
	random := rand.New(rand.NewPCG(uint64(rate), 1))
	due := time.Now()
	for rate > 0 && !r.hasEnded.Load() {
		thisDue := due
		r.writers.Go(func() { r.write(k, thisDue) })
		due = due.Add(time.Duration(random.ExpFloat64() / float64(rate) * float64(time.Second)))
		time.Sleep(time.Until(due))
	}
}

func (r *run) write(k *kind, due time.Time) {
	isTimed := r.isMeasured.Load()
	err := k.writeNext()
	r.count(k, due, isTimed, err)
	if err != nil {
		// A closed loop would otherwise spin while a server refuses every write.
		time.Sleep(10 * time.Millisecond)
	}
}

// count takes a write's latency from the time at which it was due, so that a stall counts for every write that it delays.
func (r *run) count(k *kind, due time.Time, isTimed bool, err error) {
	if err != nil {
		r.problems.add("a write failed: "+err.Error(), 1)
		return
	}
	latency := time.Since(due)
	if r.isMeasured.Load() {
		r.writes.Add(1)
		switch k {
		case r.pods:
			r.podWrites.Add(1)
		case r.leases:
			r.leaseWrites.Add(1)
		}
	}
	if isTimed {
		r.latenciesLock.Lock()
		r.latencies = append(r.latencies, latency)
		r.latenciesLock.Unlock()
	}
}

// startCompactions gives each store one compactor.
func (r *run) startCompactions(every time.Duration) {
	clients := map[store]*clientv3.Client{}
	for _, k := range r.kinds {
		clients[k.store] = k.clients[0]
	}
	for _, client := range clients {
		go r.compact(client, every)
	}
}

// compact compacts as an API server does: each time to the revision of the time before.
func (r *run) compact(client *clientv3.Client, every time.Duration) {
	var previous int64
	for ; !r.hasEnded.Load(); time.Sleep(every) {
		// An API server may have begun to use the cluster since the last check.
		if keyRoot == ownPrefix {
			if err := refuseForeignKeys([]*clientv3.Client{client}); err != nil {
				r.problems.add("a compaction was left out: "+err.Error(), 1)
				continue
			}
		}
		ctx, cancel := callContext()
		response, err := client.Put(ctx, keyRoot+"compact_rev_key", fmt.Sprint(previous))
		if err == nil && previous > 0 {
			_, err = client.Compact(ctx, previous)
		}
		cancel()
		if err != nil {
			r.problems.add("a compaction failed: "+err.Error(), 1)
			continue
		}
		previous = response.Header.Revision
	}
}

// measure counts the writes for a time, and then ends the load.
func (r *run) measure(duration time.Duration) loadReport {
	fmt.Println("begin")
	began := time.Now()
	bytesBefore := r.bytes()
	r.isMeasured.Store(true)
	time.Sleep(duration)
	r.isMeasured.Store(false)
	report := loadReport{
		Seconds:     time.Since(began).Seconds(),
		Writes:      r.writes.Load(),
		PodWrites:   r.podWrites.Load(),
		LeaseWrites: r.leaseWrites.Load(),
		Bytes:       r.bytes() - bytesBefore,
	}
	fmt.Println("end")

	r.hasEnded.Store(true)
	r.writers.Wait()
	if report.PodWrites == 0 || len(r.latencies) == 0 {
		check(fmt.Errorf("no pod was written in the measured time; problems: %v", r.problems.counts()))
	}
	slices.Sort(r.latencies)
	report.P99 = percentile(r.latencies, 0.99)
	report.P999 = percentile(r.latencies, 0.999)
	report.Longest = percentile(r.latencies, 1)
	for _, latency := range r.latencies[len(r.latencies)*9/10:] {
		report.Slowest = append(report.Slowest, latency.Seconds()*1000)
	}
	return report
}

func (r *run) bytes() int64 {
	var bytes int64
	for _, k := range r.kinds {
		bytes += k.bytes.Load()
	}
	return bytes
}

// percentile returns milliseconds.
func percentile(sorted []time.Duration, share float64) float64 {
	return sorted[int(share*float64(len(sorted)-1))].Seconds() * 1000
}

// problems counts what goes wrong. The caller of the program decides what that means for its measurement.
type problems struct {
	sync.Mutex
	byText map[string]int
}

func (p *problems) add(text string, count int) {
	p.Lock()
	defer p.Unlock()
	if p.byText == nil {
		p.byText = map[string]int{}
	}
	p.byText[text] += count
}

func (p *problems) counts() map[string]int {
	p.Lock()
	defer p.Unlock()
	counts := map[string]int{}
	maps.Copy(counts, p.byText)
	return counts
}
