package main

// The pods of invented training jobs, as their clients send them to an API server.

import (
	"encoding/json"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"time"
)

type fields = map[string]any

// A shape gives a pod about its size in KB, once the API server has added defaults and managedFields.
type shape struct{ containers, variables, volumes int }

var shapes = map[int]shape{10: {2, 12, 3}, 30: {4, 30, 7}, 100: {8, 62, 14}}

var words = strings.Fields(`nccl cuda torch model data shard rank world master port batch token cache trace log level
	socket timeout retry bucket region prefix checkpoint eval train optimizer rate warmup decay layer expert pipeline
	tensor parallel buffer thread pool metric export proxy mesh secret vault queue priority team owner budget profile
	dataset mixture seed precision gradient clip schedule fabric device driver health probe limit stream window policy
	cluster zone endpoint service account version channel storage mount scratch shared memory debug async compile`)

// A generator invents texts. The same seed gives the same texts.
type generator struct{ *rand.Rand }

func newGenerator(seed int) generator {
	return generator{rand.New(rand.NewPCG(uint64(seed), 1))}
}

func (g generator) phrase(count int, separator string) string {
	parts := make([]string, count)
	for i := range parts {
		parts[i] = words[g.IntN(len(words))]
	}
	return strings.Join(parts, separator)
}

func (g generator) hex(count int) string {
	digits := make([]byte, count)
	for i := range digits {
		digits[i] = "0123456789abcdef"[g.IntN(16)]
	}
	return string(digits)
}

// setting returns the value of a variable or of a flag.
func (g generator) setting() string {
	choices := []string{
		"true",
		fmt.Sprint(g.IntN(70000)),
		g.phrase(2, "-"),
		"/" + g.phrase(4, "/"),
		g.hex(24),
		"s3://" + g.phrase(3, "/") + "/" + g.hex(8),
		"https://" + g.phrase(2, "-") + ".svc.cluster.local:8443",
	}
	return choices[g.IntN(len(choices))]
}

func (g generator) variables(count int) []fields {
	var variables []fields
	for range count {
		variables = append(variables, fields{"name": strings.ToUpper(g.phrase(4, "_")), "value": g.setting()})
	}
	return variables
}

// A pod belongs to a job, which decides its template.
type pod struct {
	kb, job int
	// Random digits in the names of the pod and of its node.
	id, nodeID string
}

func (p pod) name() string { return fmt.Sprintf("job%d-%d-%s", p.kb, p.job, p.id) }

func (p pod) node() string { return "node-" + p.nodeID }

func (p pod) image(container int) string {
	g := newGenerator(p.job*100 + container)
	return "images.example.com/" + g.phrase(2, "/") + "@sha256:" + g.hex(64)
}

func (p pod) manifest() fields {
	g := newGenerator(p.kb*1000 + p.job)
	shape := shapes[p.kb]
	labels := fields{}
	for range 8 {
		labels["example.com/"+g.phrase(2, "-")] = g.phrase(2, "-")
	}
	config := fields{}
	for range 2 * p.kb {
		config[g.phrase(2, "_")] = g.setting()
	}
	var volumes, mounts []fields
	for i := range shape.volumes {
		name := fmt.Sprint(g.phrase(2, "-"), i)
		volumes = append(volumes, fields{"name": name, "configMap": fields{"name": name + "-" + g.hex(10)}})
		mounts = append(mounts, fields{"name": name, "mountPath": "/mnt/" + name})
	}
	// Half of the variables are the same in all containers, like those that a webhook injects.
	injected := append([]fields{{"name": "WORKER", "value": p.id}}, g.variables(shape.variables/2)...)
	var containers []fields
	for i := range shape.containers {
		containers = append(containers, fields{
			"name":         fmt.Sprint("c", i),
			"image":        p.image(i),
			"env":          slices.Concat(injected, g.variables(shape.variables/2)),
			"volumeMounts": mounts,
			"args":         []string{"--" + g.phrase(2, "-"), g.setting(), "--" + g.phrase(2, "-"), g.setting()},
			"resources":    fields{"limits": fields{"cpu": "8", "memory": "64Gi", "example.com/gpu": "1"}},
		})
	}
	job := fields{"apiVersion": "batch/v1", "kind": "Job", "name": fmt.Sprint("job", p.job), "uid": g.hex(36), "controller": true}
	return fields{
		"apiVersion": "v1",
		"kind":       "Pod",
		"metadata": fields{
			"name":            p.name(),
			"labels":          labels,
			"annotations":     fields{"example.com/config": string(must(json.Marshal(config)))},
			"ownerReferences": []fields{job},
		},
		"spec": fields{"containers": containers, "volumes": volumes, "restartPolicy": "Never"},
	}
}

// status returns the patch with which a kubelet reports a phase.
func (p pod) status(phase string, isReady bool) fields {
	now := time.Now().UTC().Format(time.RFC3339)
	holds := "False"
	if isReady {
		holds = "True"
	}
	var conditions []fields
	for _, condition := range []string{"PodReadyToStartContainers", "Initialized", "Ready", "ContainersReady"} {
		conditions = append(conditions, fields{"type": condition, "status": holds, "lastTransitionTime": now})
	}
	states := map[string]fields{
		"Pending":   {"waiting": fields{"reason": "ContainerCreating"}},
		"Running":   {"running": fields{"startedAt": now}},
		"Succeeded": {"terminated": fields{"exitCode": 0, "reason": "Completed", "finishedAt": now}},
	}
	var containers []fields
	for i := range shapes[p.kb].containers {
		container := fields{"name": fmt.Sprint("c", i), "image": p.image(i), "ready": isReady, "state": states[phase]}
		if phase != "Pending" {
			container["imageID"] = p.image(i)
			container["containerID"] = "containerd://" + newGenerator(-1-p.job*100-i).hex(64)
		}
		containers = append(containers, container)
	}
	return fields{"status": fields{
		"phase":             phase,
		"conditions":        conditions,
		"containerStatuses": containers,
		"hostIP":            "10.1.2.3",
		"podIP":             "10.64.5.6",
	}}
}

// nodeLease returns the lease of the pod's node, which has this UID.
func (p pod) nodeLease(uid string) fields {
	node := fields{"apiVersion": "v1", "kind": "Node", "name": p.node(), "uid": uid}
	now := time.Now().UTC().Format("2006-01-02T15:04:05.000000Z")
	return fields{
		"metadata": fields{"name": p.node(), "ownerReferences": []fields{node}},
		"spec":     fields{"holderIdentity": p.node(), "leaseDurationSeconds": 40, "renewTime": now},
	}
}

// event returns an event about the pod, which has this UID.
func (p pod) event(uid string) fields {
	now := time.Now().UTC()
	return fields{
		"metadata":       fields{"name": p.name()},
		"involvedObject": fields{"kind": "Pod", "namespace": "default", "name": p.name(), "uid": uid},
		"reason":         "Pulled",
		"type":           "Normal",
		"count":          1,
		"message":        "The image " + p.image(0) + " is on the machine",
		"source":         fields{"component": "kubelet", "host": p.node()},
		"firstTimestamp": now,
		"lastTimestamp":  now,
	}
}
