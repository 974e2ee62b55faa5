// Package main drives real API servers through Kubernetes' own client. Its checks pass only if the storage of the API
// servers works correctly, so they test that storage.
package main

import (
	"context"
	"flag"
	"fmt"
	"os"
	"os/signal"
	"sort"
	"strings"
	"syscall"
	"time"

	"k8s.io/client-go/kubernetes"
	"k8s.io/client-go/rest"
)

// A server holds the address of one API server, and the client for it.
type server struct {
	host string
	core *kubernetes.Clientset
}

type command struct {
	help string
	// Defines the flags of the command, and returns the function that runs it.
	setup func(*flag.FlagSet) func(context.Context, []*server) error
}

var commands = map[string]command{
	"ready":     {"wait until every server is ready", ready},
	"waits":     {"measure the calls that wait for a watch cache", waits},
	"latency":   {"measure an update, a get, and the job controller", latency},
	"load":      {"write through all servers at once, and check that no acknowledged write is lost", load},
	"caches":    {"wait until every server has compared its watch caches with the storage", caches},
	"follow":    {"keep a copy of all config maps, and compare it at the end", follow},
	"compacted": {"wait until an old version is refused as compacted", compacted},
}

func main() {
	if len(os.Args) < 2 || commands[os.Args[1]].setup == nil {
		usage()
	}
	name := os.Args[1]
	flags := flag.NewFlagSet(name, flag.ExitOnError)
	hosts := flags.String("servers", "", "`URL`s of API servers, separated by commas")
	authority := flags.String("ca", "", "the `FILE` with the CA certificate of the API servers")
	token := flags.String("token", "", "the bearer token of the caller")
	within := flags.Duration("within", 5*time.Minute, "the timeout for the whole command")
	run := commands[name].setup(flags)
	_ = flags.Parse(os.Args[2:])

	servers, err := connect(strings.Split(*hosts, ","), *authority, *token)
	if err != nil {
		fail(name, err)
	}
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	ctx, cancel := context.WithTimeout(ctx, *within)
	defer cancel()
	if err := run(ctx, servers); err != nil {
		fail(name, err)
	}
}

func usage() {
	fmt.Fprintln(os.Stderr, "give one of these commands, with --servers, --ca and --token:")
	var names []string
	for name := range commands {
		names = append(names, name)
	}
	sort.Strings(names)
	for _, name := range names {
		fmt.Fprintf(os.Stderr, "  %-10s %s\n", name, commands[name].help)
	}
	os.Exit(2)
}

func fail(name string, err error) {
	fmt.Printf("%s: FAILED: %v\n", name, err)
	os.Exit(1)
}

func connect(hosts []string, authority, token string) ([]*server, error) {
	var servers []*server
	for _, host := range hosts {
		// QPS -1 disables the client's rate limit, because the limits of the servers are enough.
		config := &rest.Config{Host: host, BearerToken: token, QPS: -1}
		config.TLSClientConfig.CAFile = authority
		config.ContentType = "application/vnd.kubernetes.protobuf"
		config.AcceptContentTypes = "application/vnd.kubernetes.protobuf,application/json"
		core, err := kubernetes.NewForConfig(config)
		if err != nil {
			return nil, err
		}
		servers = append(servers, &server{host, core})
	}
	return servers, nil
}

// ready polls every 10 ms, so that the caller can measure the time until the servers are ready.
func ready(*flag.FlagSet) func(context.Context, []*server) error {
	return func(ctx context.Context, servers []*server) error {
		for _, s := range servers {
			err := until(ctx, 10*time.Millisecond, func() error {
				short, cancel := context.WithTimeout(ctx, 2*time.Second)
				defer cancel()
				body, err := s.core.RESTClient().Get().AbsPath("/readyz").DoRaw(short)
				if err != nil && len(body) > 0 {
					return fmt.Errorf("%w: %s", err, body)
				}
				return err
			})
			if err != nil {
				return fmt.Errorf("%s: %w", s.host, err)
			}
		}
		return nil
	}
}

// until repeats the function try until it succeeds. If the context ends first, the returned error includes the error of
// the last attempt.
func until(ctx context.Context, interval time.Duration, try func() error) error {
	for {
		err := try()
		if err == nil {
			return nil
		}
		select {
		case <-ctx.Done():
			return fmt.Errorf("%w; the last try: %w", context.Cause(ctx), err)
		case <-time.After(interval):
		}
	}
}

// within is like the function until, with a timeout.
func within(ctx context.Context, timeout time.Duration, interval time.Duration, try func(context.Context) error) error {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	return until(ctx, interval, func() error { return try(ctx) })
}

// concurrently makes count calls in parallel, and returns the first error.
func concurrently(count int, run func(int) error) error {
	failures := make(chan error, count)
	for number := range count {
		go func() { failures <- run(number) }()
	}
	var first error
	for range count {
		if err := <-failures; err != nil && first == nil {
			first = err
		}
	}
	return first
}

// latencies are sorted when they are printed.
type latencies []time.Duration

func (l latencies) String() string {
	if len(l) == 0 {
		return "none"
	}
	sort.Slice(l, func(i, j int) bool { return l[i] < l[j] })
	at := func(part float64) time.Duration {
		return l[min(int(part*float64(len(l))), len(l)-1)].Round(10 * time.Microsecond)
	}
	return fmt.Sprintf("%d, p50 %v, p99 %v, longest %v", len(l), at(0.5), at(0.99), at(1))
}
