// Robustness sends the traffic of etcd's robustness tests to a new, empty cluster until it gets SIGTERM. Then etcd's
// model and validators judge what the clients have seen. The caller starts the servers, and injects the faults.
//
//	robustness -endpoints HOST:PORT,... -traffic kubernetes -evidence DIR
//
// It exits with 0 only if every validator has run and succeeded, and its last line then has the counts. Otherwise the
// histories and the validators' log are in DIR.
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"os"
	"os/signal"
	"path/filepath"
	"strings"
	"syscall"
	"time"

	"go.uber.org/zap"

	"go.etcd.io/etcd/tests/v3/robustness/report"
	"go.etcd.io/etcd/tests/v3/robustness/traffic"
)

var (
	addresses    = flag.String("endpoints", "", "the servers' addresses, with commas between them")
	kind         = flag.String("traffic", "kubernetes", "kubernetes, or etcd for puts, deletes, transactions and leases")
	evidence     = flag.String("evidence", "", "the directory for the log, and for the histories of a run that fails")
	compactEvery = flag.Duration("compact-every", traffic.CompactionDefault.Period, "the time between two compactions")
	plant        = flag.Bool("plant-stale-read", false, "record a stale answer of the last server as a linearizable read")
)

var kinds = map[string]traffic.Traffic{"kubernetes": traffic.Kubernetes, "etcd": traffic.EtcdPutDeleteLease}

func main() {
	flag.Parse()
	if *addresses == "" || *evidence == "" || kinds[*kind] == nil {
		flag.Usage()
		os.Exit(2)
	}
	if err := run(strings.Split(*addresses, ","), kinds[*kind]); err != nil {
		fmt.Printf("failed: %v; see %s\n", err, *evidence)
		os.Exit(1)
	}
}

func run(endpoints []string, load traffic.Traffic) error {
	stopped, _ := signal.NotifyContext(context.Background(), syscall.SIGTERM, os.Interrupt)
	log, err := openLog()
	if err != nil {
		return err
	}
	began := time.Now()
	seen, err := drive(log, endpoints, load, stopped.Done())
	if err != nil {
		return errors.Join(err, save(log, seen.reports))
	}
	lasted := time.Since(began)
	if err := judge(log, load, seen.reports, seen.changes); err != nil {
		return errors.Join(err, save(log, seen.reports))
	}
	counted := count(seen.reports)
	if counted.oldReads == 0 || counted.events == 0 {
		return fmt.Errorf("a validator had nothing to judge: %v", counted)
	}
	fmt.Printf("passed: %.0f s, %d revisions, %v\n", lasted.Seconds(), len(seen.changes), counted)
	if seen.planted != nil {
		// The history has passed without this read, so nothing else can be the cause of a failure.
		return judge(log, load, append(seen.reports, *seen.planted), seen.changes)
	}
	return nil
}

func openLog() (*zap.Logger, error) {
	if err := os.MkdirAll(*evidence, 0o755); err != nil {
		return nil, err
	}
	config := zap.NewProductionConfig()
	config.Sampling = nil
	config.OutputPaths = []string{filepath.Join(*evidence, "log")}
	return config.Build()
}

// save writes the histories in the format of etcd's own reports.
func save(log *zap.Logger, reports []report.ClientReport) error {
	saved, err := report.NewTestReport(log, filepath.Join(*evidence, "histories"), nil, nil)
	if err != nil {
		return err
	}
	saved.SetClientReports(reports)
	return saved.SaveEtcdData()
}
