package main

// The command `record`: objects live their lives in a real API server, and its storage shows how it encoded them.

import (
	"bytes"
	"encoding/json"
	"flag"
	"fmt"
	"io"
	"maps"
	"net/http"
	"regexp"
	"slices"
	"time"

	"go.etcd.io/etcd/client/pkg/v3/transport"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// The number of pod templates of each size.
const jobs = 16

// How long the API server may take to start.
const startTimeout = 3 * time.Minute

type apiServer struct {
	client     http.Client
	url, token string
}

func record() func() {
	url := flag.String("server", "", "the `URL` of an API server that stores its objects in --endpoints, and has not compacted")
	authority := flag.String("server-ca", "", "the `FILE` with the authority of the API server")
	token := flag.String("token", "", "a bearer token that may do everything")
	return func() {
		config := must(transport.TLSInfo{TrustedCAFile: *authority}.ClientConfig())
		client := http.Client{Timeout: time.Minute, Transport: &http.Transport{TLSClientConfig: config}}
		api := &apiServer{client, *url, *token}
		api.awaitReady()
		recordObjects(api, mainStore.connect()[0]).save()
	}
}

func recordObjects(api *apiServer, storage *clientv3.Client) *recording {
	g := newGenerator(0)
	var pods []pod
	for _, kb := range slices.Sorted(maps.Keys(shapes)) {
		for job := range jobs {
			pods = append(pods, pod{kb, job, g.hex(16), g.hex(16)})
		}
	}
	for step := range podVersions {
		forEach(len(pods), 4, func(i int) { check(api.advance(pods[i], step)) })
		// Timestamps have whole seconds, and must differ between the versions.
		time.Sleep(time.Second)
	}
	recorded := &recording{Pods: map[int][]*life{}}
	for _, p := range pods {
		recorded.Pods[p.kb] = append(recorded.Pods[p.kb], readLife(storage, podPrefix+p.name(), podVersions, p.id, p.nodeID))
	}

	p := pods[0]
	uid := g.hex(36)
	check(api.call("kubelet", "POST", "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases", p.nodeLease(uid)))
	recorded.Lease = readLife(storage, leasePrefix+p.node(), 1, p.nodeID, uid)
	check(api.call("kubelet", "POST", "/api/v1/namespaces/default/events", p.event(uid)))
	recorded.Event = readLife(storage, eventPrefix+p.name(), 1, p.id, p.nodeID, uid)
	return recorded
}

// advance makes the call of a pod's life that stores the version `step`. The last call also deletes the key.
func (api *apiServer) advance(p pod, step int) error {
	const pods = "/api/v1/namespaces/default/pods"
	path := pods + "/" + p.name()
	switch step {
	case created:
		return api.call("kube-controller-manager", "POST", pods, p.manifest())
	case bound:
		binding := fields{"metadata": fields{"name": p.name()}, "target": fields{"name": p.node()}}
		return api.call("kube-scheduler", "POST", path+"/binding", binding)
	case pending:
		return api.call("kubelet", "PATCH", path+"/status", p.status("Pending", false))
	case running:
		return api.call("kubelet", "PATCH", path+"/status", p.status("Running", false))
	case ready:
		return api.call("kubelet", "PATCH", path+"/status", p.status("Running", true))
	case terminating:
		return api.call("kube-controller-manager", "DELETE", path, fields{"gracePeriodSeconds": 30})
	case succeeded:
		return api.call("kubelet", "PATCH", path+"/status", p.status("Succeeded", false))
	default:
		return api.call("kubelet", "DELETE", path, fields{"gracePeriodSeconds": 0})
	}
}

// call sends a request as the field manager `manager`.
func (api *apiServer) call(manager, method, path string, body fields) error {
	request := must(http.NewRequest(method, api.url+path, bytes.NewReader(must(json.Marshal(body)))))
	request.Header.Set("Authorization", "Bearer "+api.token)
	request.Header.Set("User-Agent", manager)
	request.Header.Set("Content-Type", "application/json")
	if method == "PATCH" {
		request.Header.Set("Content-Type", "application/strategic-merge-patch+json")
	}
	response, err := api.client.Do(request)
	if err != nil {
		return err
	}
	defer response.Body.Close()
	text, err := io.ReadAll(response.Body)
	if response.StatusCode >= 300 {
		return fmt.Errorf("%s %s: %.300s", method, path, text)
	}
	return err
}

// awaitReady also waits for the namespaces, because the API server creates them after it is ready.
func (api *apiServer) awaitReady() {
	deadline := time.Now().Add(startTimeout)
	for _, path := range []string{"/readyz", "/api/v1/namespaces/default", "/api/v1/namespaces/kube-node-lease"} {
		for {
			err := api.call("churn", "GET", path, nil)
			if err == nil {
				break
			}
			if time.Now().After(deadline) {
				check(err)
			}
			time.Sleep(100 * time.Millisecond)
		}
	}
}

// Finds the ids of containers, and the UIDs that the API server has chosen.
var generatedID = regexp.MustCompile(`containerd://([0-9a-f]{64})|([0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12})`)

// readLife reads the first `count` values of a key from the storage's history.
func readLife(storage *clientv3.Client, key string, count int, ids ...string) *life {
	ctx, cancel := callContext()
	defer cancel()
	var versions [][]byte
	for response := range storage.Watch(ctx, key, clientv3.WithRev(1), clientv3.WithFilterDelete()) {
		for _, event := range response.Events {
			versions = append(versions, event.Kv.Value)
		}
		if len(versions) >= count {
			break
		}
	}
	if len(versions) != count {
		check(fmt.Errorf("%s has %d versions instead of %d", key, len(versions), count))
	}
	for _, match := range generatedID.FindAllSubmatch(versions[count-1], -1) {
		ids = append(ids, string(match[1])+string(match[2]))
	}
	return newLife(versions, ids)
}
