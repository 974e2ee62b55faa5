// Package main sends what the API servers of a busy cluster send to their storage: pods through their whole lives, node
// leases, events, watches and compactions. It uses etcd's own client, as the API servers do. It starts no server.
//
//	churn record    has a real kube-apiserver encode the objects, and keeps them in a file
//	churn load      replays that file as a load, and reports its rate and latency
//	churn compare   runs the loads of large pods on kube-journal and on etcd in turns, and prints a table
//	churn fill      writes synthetic objects
//	churn list      lists those objects, and reports the time
//
// The last line of the output of `load` is a report in JSON.
package main

import (
	"context"
	"encoding/json"
	"flag"
	"fmt"
	"os"
	"runtime/debug"
	"strings"
	"sync"
	"time"

	"go.etcd.io/etcd/client/pkg/v3/transport"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
)

// A call that has no answer after this time has failed. The servers give up after seven seconds.
const callTimeout = 20 * time.Second

// The flags of all commands.
var (
	mainStore     = storeFlags("", "the storage")
	recordingFile = flag.String("recording", "", "the `FILE` that the command record writes, and that the other commands read")
)

// The stores of the kinds that are split off, as in an API server's --etcd-servers-overrides.
var overrides map[string]*string

// A store is a cluster's URLs, separated by commas, and the files for TLS.
type store struct{ urls, authorityFile, certFile, keyFile string }

// storeFlags defines the flags of a store. Their names begin with `prefix`, and their help calls the store `name`.
func storeFlags(prefix, name string) *store {
	s := &store{}
	flag.StringVar(&s.urls, prefix+"endpoints", "", "the `URL`s of "+name+", separated by commas; each has one API server")
	flag.StringVar(&s.authorityFile, prefix+"cacert", "", "the `FILE` with the authority of "+name)
	flag.StringVar(&s.certFile, prefix+"cert", "", "the `FILE` with the client's certificate for "+name)
	flag.StringVar(&s.keyFile, prefix+"key", "", "the `FILE` with the client's key for "+name)
	return s
}

// Each command defines its own flags, and returns the function that runs it.
var commands = map[string]func() func(){"record": record, "load": load, "compare": compare, "fill": fill, "list": list}

func main() {
	if len(os.Args) < 2 || commands[os.Args[1]] == nil {
		fmt.Fprintln(os.Stderr, "usage: churn record|load|compare|fill|list FLAGS; --help after a command lists its flags")
		os.Exit(2)
	}
	run := commands[os.Args[1]]()
	check(flag.CommandLine.Parse(os.Args[2:]))
	// The load shares the processors with the servers, so it trades memory for fewer garbage collections.
	debug.SetGCPercent(400)
	run()
}

// check ends the program at an error after which no measurement is possible.
func check(err error) {
	if err != nil {
		fmt.Fprintln(os.Stderr, "churn:", err)
		os.Exit(1)
	}
}

func must[T any](value T, err error) T {
	check(err)
	return value
}

func printReport(report any) {
	check(json.NewEncoder(os.Stdout).Encode(report))
}

func callContext() (context.Context, context.CancelFunc) {
	return context.WithTimeout(context.Background(), callTimeout)
}

// storeOf returns the store that holds the keys with this prefix.
func storeOf(prefix string) store {
	s := *mainStore
	if urls := overrides[prefix]; urls != nil && *urls != "" {
		s.urls = *urls
	}
	return s
}

func urlOf(client *clientv3.Client) string { return client.Endpoints()[0] }

// connect opens one connection to each URL. An API server has a connection for each kind.
func (s store) connect() []*clientv3.Client {
	var clients []*clientv3.Client
	for endpoint := range strings.SplitSeq(s.urls, ",") {
		config := clientv3.Config{Endpoints: []string{endpoint}, Logger: zap.NewNop()}
		if s.authorityFile != "" {
			files := transport.TLSInfo{TrustedCAFile: s.authorityFile, CertFile: s.certFile, KeyFile: s.keyFile}
			config.TLS = must(files.ClientConfig())
		}
		clients = append(clients, must(clientv3.New(config)))
	}
	return clients
}

// forEach calls work(0) to work(count-1), with `width` calls at once.
func forEach(count, width int, work func(int)) {
	var workers sync.WaitGroup
	for first := range width {
		workers.Go(func() {
			for number := first; number < count; number += width {
				work(number)
			}
		})
	}
	workers.Wait()
}
