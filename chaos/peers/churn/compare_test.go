package main

// The command `compare` against real servers of stock etcd. The script `test` runs these tests.

import (
	"bytes"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// startEtcd starts a cluster of one. It listens on Unix sockets, so that it needs no free port.
func startEtcd(t *testing.T) *clientv3.Client {
	dir := t.TempDir()
	url := "unix://" + filepath.Join(dir, "s")
	server := exec.Command(os.Getenv("STOCK_ETCD"), "--unsafe-no-fsync", "--heartbeat-interval=10", "--election-timeout=100",
		"--listen-client-urls="+url, "--advertise-client-urls=http://127.0.0.1:1", "--listen-peer-urls=unix://peer:1",
		"--initial-cluster-token="+dir)
	server.Dir = dir
	check(server.Start())
	client := store{urls: url}.connect()[0]
	t.Cleanup(func() {
		client.Close()
		server.Process.Kill()
		server.Wait()
	})
	readAll(t, client)
	return client
}

func readAll(t *testing.T, client *clientv3.Client) *clientv3.GetResponse {
	ctx, cancel := callContext()
	defer cancel()
	response, err := client.Get(ctx, "", clientv3.WithPrefix(), clientv3.WithKeysOnly())
	if err != nil {
		t.Fatal(err)
	}
	return response
}

// churn runs the program with an invented recording, and returns all that it has printed.
func churn(t *testing.T, arguments ...string) (string, error) {
	object := newLife(slices.Repeat([][]byte{bytes.Repeat([]byte("x"), 100)}, podVersions), nil)
	*recordingFile = filepath.Join(t.TempDir(), "recording")
	(&recording{Pods: map[int][]*life{30: {object}, 100: {object}}, Lease: object, Event: object}).save()
	output, err := exec.Command(os.Getenv("CHURN"), append(arguments, "--recording="+*recordingFile)...).CombinedOutput()
	return string(output), err
}

func comparison(ours, etcd string) []string {
	return []string{"compare", "--rounds=1", "--duration=1s", "--pod-clients=2", "--endpoints=" + ours, "--etcd-endpoints=" + etcd}
}

func TestARefusalComesBeforeAnyWrite(t *testing.T) {
	servers := []*clientv3.Client{startEtcd(t), startEtcd(t), startEtcd(t)}
	a, b, c := urlOf(servers[0]), urlOf(servers[1]), urlOf(servers[2])
	// A clean-up that came too early would delete this key.
	must(servers[0].Put(t.Context(), ownPrefix+"left", ""))
	revisions := func() (all []int64) {
		for _, server := range servers {
			all = append(all, readAll(t, server).Header.Revision)
		}
		return all
	}
	refuses := func(reason string, arguments ...string) {
		t.Helper()
		before := revisions()
		if output, err := churn(t, arguments...); err == nil || !strings.Contains(output, reason) {
			t.Errorf("%v was not refused with %q: %s", arguments, reason, output)
		}
		if !slices.Equal(before, revisions()) {
			t.Errorf("%v has written", arguments)
		}
	}

	refuses("the same cluster", comparison(a, a)...)
	refuses("different clusters", comparison(a+","+c, b+","+b)...)
	refuses("the same number of URLs", comparison(a+","+a, b)...)
	// These keys sort before and after the load's prefix.
	for _, key := range []string{"/acme/namespaces/default", "/registry/namespaces/default"} {
		must(servers[1].Put(t.Context(), key, ""))
		refuses(key, comparison(a, b)...)
		refuses(key, comparison(b, a)...)
		refuses(key, "load", "--pod-rate=1", "--own-prefix", "--endpoints="+b)
		must(servers[1].Delete(t.Context(), key))
	}
	must(servers[1].Put(t.Context(), "/registry/namespaces/default", ""))
	refuses("Kubernetes' data", "load", "--pod-rate=1", "--endpoints="+b)
}

// The clean-up deletes only below the prefix, so an empty cluster also shows that the load wrote nowhere else.
func TestAComparisonLeavesBothClustersEmpty(t *testing.T) {
	ours, etcd := startEtcd(t), startEtcd(t)
	must(ours.Put(t.Context(), ownPrefix+"left", ""))
	output, err := churn(t, comparison(urlOf(ours), urlOf(etcd))...)
	if err != nil || !strings.Contains(output, "| Writes a second, encrypted at rest |") {
		t.Fatalf("no table (%v): %s", err, output)
	}
	for _, server := range []*clientv3.Client{ours, etcd} {
		if left := readAll(t, server).Kvs; len(left) > 0 {
			t.Errorf("the key %s is left", left[0].Key)
		}
	}
}

func TestARowHasTheMedianRatioOrTheBestRuns(t *testing.T) {
	ours, etcd := []float64{600, 900, 700}, []float64{400, 500, 200}
	if line := (row{title: "rate"}).line(ours, etcd); line != "| rate | 700 (1.80) | 400 |" {
		t.Error(line)
	}
	if line := (row{title: "tail", isTail: true}).line(ours, etcd); line != "| tail | 600.0 ms (3.00) | 200.0 ms |" {
		t.Error(line)
	}
}
