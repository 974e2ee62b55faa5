// Package main is the differential oracle: it sends sequences of requests to etcd's own server, which runs in this
// process, and to an adapter, and compares the answers field by field.
//
// A sequence is drawn from its seed. Both servers get the same sequences in the same order, so their revisions are
// equal and can be compared. Each sequence begins by deleting and compacting everything, so that it gives the same
// result on fresh servers as after thousands of others.
package main

import (
	"flag"
	"fmt"
	"io"
	"os"
	"sync"
	"time"
)

func main() {
	var (
		adapter   = flag.String("adapter", "", "the etcd-adapter to run, `PROGRAM`")
		endpoint  = flag.String("endpoint", "", "`HOST:PORT` of a running adapter, instead of --adapter; it must be empty and have no other clients")
		seed      = flag.Int64("seed", 1, "the first sequence's seed")
		sequences = flag.Int64("sequences", 1, "number of sequences, with consecutive seeds")
		steps     = flag.Int("steps", 40, "number of steps of each sequence")
		workers   = flag.Int("workers", 1, "number of pairs of servers that run sequences at the same time")
		limit     = flag.Duration("limit", time.Hour, "begin no sequence after this `DURATION`")
		verbose   = flag.Bool("v", false, "print each step")
		all       = flag.Bool("cases", false, "run the named cases first")
		keep      = flag.Bool("keep-going", false, "continue after the first failure")
		asJSON    = flag.Bool("json", false, "send calls through the JSON gateways")
		texts     = flag.Bool("texts", false, "only compare the errors on the standard input with etcd's")
	)
	flag.Parse()
	if *texts {
		if err := checkTexts(os.Stdin); err != nil {
			fmt.Fprintln(os.Stderr, err)
			os.Exit(1)
		}
		return
	}
	if (*adapter == "") == (*endpoint == "") {
		fmt.Fprintln(os.Stderr, "give either --adapter or --endpoint")
		os.Exit(2)
	}
	fresh := func() (*pair, error) { return newPair(*adapter, *endpoint, *asJSON) }
	if *endpoint != "" {
		*workers = 1
	}
	begun := time.Now()
	failed := 0
	named := 0
	if *all {
		named, failed = playCases(fresh)
	}

	var mu sync.Mutex
	var sequenceCount, stepCount, eventCount int64
	next := *seed
	take := func() (int64, bool) {
		mu.Lock()
		defer mu.Unlock()
		if next >= *seed+*sequences || time.Since(begun) > *limit || (failed > 0 && !*keep) {
			return 0, false
		}
		next++
		return next - 1, true
	}
	var wait sync.WaitGroup
	for range *workers {
		wait.Add(1)
		go func() {
			defer wait.Done()
			var p *pair
			for {
				number, ok := take()
				if !ok {
					break
				}
				if p == nil {
					var err error
					if p, err = fresh(); err != nil {
						fmt.Fprintf(os.Stderr, "cannot start the servers: %v\n", err)
						mu.Lock()
						failed++
						mu.Unlock()
						return
					}
				}
				sequence := generate(number, *steps)
				var trace io.Writer
				if *verbose {
					trace = os.Stdout
				}
				r, err := play(p, sequence, trace)
				mu.Lock()
				sequenceCount++
				stepCount += int64(r.steps)
				eventCount += int64(r.events)
				if err != nil {
					failed++
					report(number, *steps, err)
				}
				mu.Unlock()
				if err != nil {
					p.stop()
					p = nil
					if *endpoint == "" && !*keep {
						shortest, err := shrink(fresh, sequence[:min(r.steps, len(sequence))], 60*time.Second)
						mu.Lock()
						fmt.Printf("  the shortest sequence found that fails:\n")
						for i, s := range shortest {
							fmt.Printf("    %3d %v\n", i+1, s)
						}
						fmt.Printf("    with %v\n", err)
						mu.Unlock()
					}
				}
			}
			if p != nil {
				p.stop()
			}
		}()
	}
	wait.Wait()
	fmt.Printf("oracle: %d named cases, %d sequences, %d steps, %d events compared, %d failed, %.1f s\n",
		named, sequenceCount, stepCount, eventCount, failed, time.Since(begun).Seconds())
	if failed > 0 {
		os.Exit(1)
	}
}

func report(seed int64, steps int, err error) {
	fmt.Printf("seed %d fails at %v\n  reproduce it with: --seed %d --steps %d\n", seed, err, seed, steps)
}
