// Package main is Kubernetes' own API server, with one variable made configurable: how often the server compares each
// watch cache with the storage. The built-in interval is five minutes, so a test would never see a comparison.
package main

import (
	"fmt"
	"os"
	"time"
	_ "time/tzdata"

	"k8s.io/apiserver/pkg/storage/cacher/consistency"
	"k8s.io/component-base/cli"
	_ "k8s.io/component-base/logs/json/register"
	_ "k8s.io/component-base/metrics/prometheus/clientgo"
	_ "k8s.io/component-base/metrics/prometheus/version"
	"k8s.io/kubernetes/cmd/kube-apiserver/app"
)

const period = "WATCHCACHE_CONSISTENCY_PERIOD"

func main() {
	if text := os.Getenv(period); text != "" {
		every, err := time.ParseDuration(text)
		if err != nil {
			fmt.Fprintf(os.Stderr, "%s: %v\n", period, err)
			os.Exit(2)
		}
		consistency.CheckPeriod = every
	}
	os.Exit(cli.Run(app.NewAPIServerCommand()))
}
