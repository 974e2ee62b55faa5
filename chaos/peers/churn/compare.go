package main

// The command `compare`: the table "Large pods" of docs/reference/benchmarks.md, for two clusters that already run.

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"maps"
	"os"
	"os/exec"
	"os/signal"
	"runtime"
	"slices"
	"strings"
	"syscall"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// The time limit for deleting and compacting the keys of a run. A large machine writes gigabytes in a run.
const cleanUpTimeout = 5 * time.Minute

const quotaAdvice = "start both clusters on empty directories, with a higher --quota-backend-bytes"

// A row of the table has a load of its own.
type row struct {
	title string
	// The flags of `churn load`.
	flags string
	// The measured time, as a multiple of --duration.
	length float64
	// The row shows the p99.9 of the best run, because noise can only raise it. Other rows show the median rate.
	isTail bool
}

// largePods returns the loads of chaos/bench/src/figures/pods/scenarios.rs.
func largePods(podClients int) []row {
	saturated := fmt.Sprintf("--pod-kb=30 --pod-clients=%d --lease-rate=40 --event-rate=20 --watch --compact-every=5s", podClients)
	return []row{
		{"Writes a second, pods of 30 KB", saturated, 1, false},
		{"Writes a second, encrypted at rest", saturated + " --encrypt", 1, false},
		{"Steady load: p99.9 of the best run", "--pod-kb=100 --encrypt --pod-rate=40 --lease-rate=30", 3.8, true},
	}
}

func (r row) value(report loadReport) float64 {
	if r.isTail {
		return report.P999
	}
	return float64(report.PodWrites) / report.Seconds
}

// line returns the row in Markdown. Both slices have one value for each round.
func (r row) line(ours, etcd []float64) string {
	if r.isTail {
		ourBest, etcdBest := slices.Min(ours), slices.Min(etcd)
		return fmt.Sprintf("| %s | %.1f ms (%.2f) | %.1f ms |", r.title, ourBest, ourBest/etcdBest, etcdBest)
	}
	var ratios []float64
	for round := range ours {
		ratios = append(ratios, ours[round]/etcd[round])
	}
	return fmt.Sprintf("| %s | %.0f (%.2f) | %.0f |", r.title, median(ours), median(ratios), median(etcd))
}

func median(values []float64) float64 {
	sorted := slices.Sorted(slices.Values(values))
	return (sorted[(len(sorted)-1)/2] + sorted[len(sorted)/2]) / 2
}

// A cluster is one side of the comparison.
type cluster struct {
	name    string
	store   store
	clients []*clientv3.Client
	id      uint64
	// The value of each round, by the row's title.
	values   map[string][]float64
	problems problems
}

func compare() func() {
	etcdStore := storeFlags("etcd-", "the stock etcd that the storage is compared with")
	podClients := flag.Int("pod-clients", 64, "the writes of pods in flight; raise it until the rates stop growing")
	rounds := flag.Int("rounds", 5, "the runs of each load on each cluster")
	duration := flag.Duration("duration", 10*time.Second, "the measured time of a rate; the steady load, the warm-ups and the pauses scale with it")
	return func() {
		if mainStore.urls == "" || etcdStore.urls == "" || *recordingFile == "" || flag.NArg() > 0 {
			check(errors.New("give --endpoints of kube-journal, --etcd-endpoints and --recording; commas separate URLs"))
		}
		if *podClients <= 0 || *rounds <= 0 || *duration <= 0 {
			check(errors.New("--pod-clients, --rounds and --duration must be above zero"))
		}
		readRecording()
		ours, etcd := openCluster("kube-journal", *mainStore), openCluster("etcd", *etcdStore)
		if ours.id == etcd.id {
			check(fmt.Errorf("--endpoints and --etcd-endpoints name the same cluster, %x", ours.id))
		}
		if len(ours.clients) != len(etcd.clients) {
			check(errors.New("give both clusters the same number of URLs, because each URL adds the watches of an API server"))
		}
		// A comparison that was killed has left its keys.
		check(errors.Join(ours.cleanUp(), etcd.cleanUp()))

		// The first signal ends the run, and the second also ends its clean-up.
		ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
		context.AfterFunc(ctx, stop)
		rows := largePods(*podClients)
		order := []*cluster{ours, etcd}
		for round := range *rounds {
			fmt.Fprintf(os.Stderr, "round %d of %d\n", round+1, *rounds)
			for _, r := range rows {
				for _, c := range order {
					check(c.measure(ctx, r, *duration))
				}
			}
			slices.Reverse(order)
		}
		fmt.Printf("Rounds: %d. Writes in flight: %d. The brackets have the ratio to etcd.\n\n", *rounds, *podClients)
		printTable(rows, ours, etcd)
	}
}

func printTable(rows []row, ours, etcd *cluster) {
	fmt.Printf("| | %s | %s |\n|---|---|---|\n", ours.name, etcd.name)
	for _, r := range rows {
		fmt.Println(r.line(ours.values[r.title], etcd.values[r.title]))
	}
	for _, c := range []*cluster{ours, etcd} {
		counts := c.problems.counts()
		for _, text := range slices.Sorted(maps.Keys(counts)) {
			fmt.Printf("\nOn %s, %s (%d times).\n", c.name, text, counts[text])
		}
	}
}

// openCluster ends the program unless all URLs belong to one cluster that may take the load. It only reads.
func openCluster(name string, s store) *cluster {
	c := &cluster{name: name, store: s, clients: s.connect(), values: map[string][]float64{}}
	check(refuseForeignKeys(c.clients))
	for i, client := range c.clients {
		ctx, cancel := callContext()
		id := must(client.Get(ctx, ownPrefix)).Header.ClusterId
		alarms := must(client.AlarmList(ctx)).Alarms
		cancel()
		if i > 0 && id != c.id {
			check(fmt.Errorf("%s and %s belong to different clusters", urlOf(c.clients[0]), urlOf(client)))
		}
		c.id = id
		if len(alarms) > 0 {
			check(fmt.Errorf("%s has the alarm %v; %s", name, alarms[0].Alarm, quotaAdvice))
		}
	}
	return c
}

// measure runs a row's load once, and then deletes its keys, also after an error or a signal.
func (c *cluster) measure(ctx context.Context, r row, duration time.Duration) error {
	// The clusters may share their machines, so the previous run's compaction gets time to end. kube-journal begins
	// that work only after ten seconds, even if the compaction is physical.
	select {
	case <-time.After(2 * duration):
	case <-ctx.Done():
		return errors.New("interrupted")
	}
	report, busyCores, err := c.runLoad(ctx, r, duration)
	if err != nil {
		// The writes that the load had in flight must arrive before the deletion.
		time.Sleep(time.Second)
		return errors.Join(err, c.cleanUp())
	}

	c.values[r.title] = append(c.values[r.title], r.value(report))
	fmt.Fprintf(os.Stderr, "    %-12s  %5.0f pods a second, p99.9 %6.1f ms; the load took %.1f of %d cores\n",
		c.name, float64(report.PodWrites)/report.Seconds, report.P999, busyCores, runtime.NumCPU())
	for text, count := range report.Problems {
		c.problems.add(text, count)
	}
	return c.cleanUp()
}

// runLoad runs `churn load` as a process of its own, so that no watch or connection outlives its run.
func (c *cluster) runLoad(ctx context.Context, r row, duration time.Duration) (report loadReport, busyCores float64, err error) {
	arguments := append([]string{
		"load", "--own-prefix", "--recording=" + *recordingFile,
		"--endpoints=" + c.store.urls, "--cacert=" + c.store.authorityFile, "--cert=" + c.store.certFile, "--key=" + c.store.keyFile,
		fmt.Sprint("--warm-up=", duration/5), fmt.Sprint("--duration=", time.Duration(r.length*float64(duration))),
	}, strings.Fields(r.flags)...)
	command := exec.CommandContext(ctx, must(os.Executable()), arguments...)
	began := time.Now()
	output, err := command.CombinedOutput()
	output = bytes.TrimSpace(output)
	switch {
	case ctx.Err() != nil:
		return report, 0, errors.New("interrupted")
	case bytes.Contains(output, []byte(rpctypes.ErrNoSpace.Error())):
		return report, 0, fmt.Errorf("%s has exceeded its quota; %s", c.name, quotaAdvice)
	case err != nil:
		return report, 0, fmt.Errorf("the load on %s ended with %w:\n%s", c.name, err, output)
	}
	busy := command.ProcessState.UserTime() + command.ProcessState.SystemTime()
	err = json.Unmarshal(output[bytes.LastIndexByte(output, '\n')+1:], &report)
	return report, busy.Seconds() / time.Since(began).Seconds(), err
}

// cleanUp deletes the load's keys, and compacts their history, so that each run begins with an empty cluster.
func (c *cluster) cleanUp() error {
	ctx, cancel := context.WithTimeout(context.Background(), cleanUpTimeout)
	defer cancel()
	deleted, err := c.clients[0].Delete(ctx, ownPrefix, clientv3.WithPrefix())
	if err != nil {
		return fmt.Errorf("cannot delete the keys below %s from %s: %w", ownPrefix, c.name, err)
	}
	if deleted.Deleted == 0 {
		return nil
	}
	// Another client may have begun to use the cluster during the run.
	if err := refuseForeignKeys(c.clients); err != nil {
		return err
	}
	if _, err := c.clients[0].Compact(ctx, deleted.Header.Revision, clientv3.WithCompactPhysical()); err != nil {
		return fmt.Errorf("cannot compact %s: %w", c.name, err)
	}
	return nil
}
