package main

import (
	"context"
	"crypto/sha256"
	"flag"
	"fmt"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"syscall"
	"time"

	core "k8s.io/api/core/v1"
	apierrors "k8s.io/apimachinery/pkg/api/errors"
	meta "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/types"
	"k8s.io/client-go/kubernetes"
	"k8s.io/client-go/tools/clientcmd"
	"k8s.io/kubernetes/pkg/kubelet/certificate/bootstrap"
	"sigs.k8s.io/yaml"
)

const (
	// Files that kubeadm and a kubelet exchange.
	manifests            = "/etc/kubernetes/manifests/*.yaml"
	credentials          = "/etc/kubernetes/kubelet.conf"
	bootstrapCredentials = "/etc/kubernetes/bootstrap-kubelet.conf"
	// The annotation by which kubeadm sees that a changed manifest is in effect.
	hash = "kubernetes.io/config.hash"
)

// kubelet simulates the parts of a kubelet that kubeadm waits for: it registers this machine as a node, runs static
// pods, and reports them to the API server. It uses no containers, and starts each manifest's command as a plain
// process.
func kubelet(*flag.FlagSet) func(context.Context, []*server) error {
	return func(ctx context.Context, _ []*server) error {
		name, err := os.Hostname()
		if err != nil {
			return err
		}
		healthy := http.HandlerFunc(func(http.ResponseWriter, *http.Request) {})
		go func() { fmt.Println(http.ListenAndServe("127.0.0.1:10248", healthy)) }()
		m := &machine{name: name, pods: map[string]*staticPod{}}
		for ctx.Err() == nil {
			m.sync(ctx)
			if err := m.report(ctx); err != nil {
				fmt.Println(err)
			}
			pause(ctx)
		}
		return nil
	}
}

func pause(ctx context.Context) {
	select {
	case <-ctx.Done():
	case <-time.After(200 * time.Millisecond):
	}
}

type machine struct {
	name string
	// The running pods, by the names of their manifests.
	pods map[string]*staticPod
	// Nil until kubeadm has written credentials.
	server *server
}

type staticPod struct {
	*core.Pod
	// Stops the process, and waits for it to exit.
	stop func()
}

// sync stops pods whose manifest is gone or changed, and starts those that do not run.
func (m *machine) sync(ctx context.Context) {
	files, _ := filepath.Glob(manifests)
	found := map[string]*core.Pod{}
	for _, file := range files {
		text, err := os.ReadFile(file)
		pod := &core.Pod{}
		if err == nil {
			err = yaml.Unmarshal(text, pod)
		}
		if err != nil || len(pod.Spec.Containers) == 0 {
			// The file may be incomplete, because kubeadm is writing it.
			fmt.Println(file, "is not a valid pod manifest:", err)
			continue
		}
		sum := fmt.Sprintf("%x", sha256.Sum256(text))
		meta.SetMetaDataAnnotation(&pod.ObjectMeta, hash, sum)
		meta.SetMetaDataAnnotation(&pod.ObjectMeta, core.MirrorPodAnnotationKey, sum)
		pod.Name += "-" + m.name
		pod.Spec.NodeName = m.name
		found[file] = pod
	}
	for file, old := range m.pods {
		if pod := found[file]; pod == nil || pod.Annotations[hash] != old.Annotations[hash] {
			old.stop()
			delete(m.pods, file)
		}
	}
	for file, pod := range found {
		if m.pods[file] == nil {
			m.pods[file] = start(ctx, pod)
		}
	}
}

func start(ctx context.Context, pod *core.Pod) *staticPod {
	ctx, cancel := context.WithCancel(ctx)
	ended := make(chan struct{})
	go func() {
		defer close(ended)
		for ctx.Err() == nil {
			words := pod.Spec.Containers[0].Command
			command := exec.CommandContext(ctx, words[0], words[1:]...)
			command.Stdout, command.Stderr = os.Stdout, os.Stderr
			command.Cancel = func() error { return command.Process.Signal(syscall.SIGTERM) }
			// Kill the process after this delay, because an API server waits up to a minute for its watchers.
			command.WaitDelay = 5 * time.Second
			fmt.Println("starting", command)
			fmt.Println(pod.Name, "ended:", command.Run())
			pause(ctx)
		}
	}()
	return &staticPod{pod, func() { cancel(); <-ended }}
}

// report registers the node, and updates this machine's pods in the API server to match the pods that run.
func (m *machine) report(ctx context.Context) error {
	if m.server == nil {
		if err := m.connect(ctx); err != nil || m.server == nil {
			return err
		}
	}
	// Use a short timeout, because pods must start and stop even while the API server does not answer.
	ctx, cancel := context.WithTimeout(ctx, 2*time.Second)
	defer cancel()
	node, err := m.server.core.CoreV1().Nodes().Get(ctx, m.name, meta.GetOptions{})
	if apierrors.IsNotFound(err) || err == nil && len(node.Status.Conditions) == 0 {
		return m.server.join(ctx, m.name)
	} else if err != nil {
		return err
	}
	list, err := m.server.core.CoreV1().Pods(meta.NamespaceAll).List(ctx, meta.ListOptions{FieldSelector: "spec.nodeName=" + m.name})
	if err != nil {
		return err
	}
	missing := map[string]*core.Pod{}
	for _, pod := range m.pods {
		missing[pod.Annotations[hash]] = pod.Pod
	}
	for _, pod := range list.Items {
		pods := m.server.core.CoreV1().Pods(pod.Namespace)
		switch sum, static := pod.Annotations[hash]; {
		case static && missing[sum] == nil:
			err = pods.Delete(ctx, pod.Name, meta.DeleteOptions{GracePeriodSeconds: new(int64(0))})
		case !static && pod.Spec.RestartPolicy == core.RestartPolicyNever && pod.DeletionTimestamp == nil:
			// This is the job with which kubeadm checks the cluster before an upgrade.
			pod.Status.Phase = core.PodSucceeded
			_, err = pods.UpdateStatus(ctx, &pod, meta.UpdateOptions{})
		default:
			delete(missing, sum)
			err = m.server.updatePod(ctx, &pod)
		}
		if err != nil {
			return err
		}
	}
	for _, pod := range missing {
		pod.OwnerReferences = []meta.OwnerReference{{APIVersion: "v1", Kind: "Node", Name: node.Name, UID: node.UID, Controller: new(true)}}
		if _, err := m.server.core.CoreV1().Pods(pod.Namespace).Create(ctx, pod, meta.CreateOptions{}); err != nil {
			return err
		}
	}
	return nil
}

// connect uses the credentials that kubeadm wrote, or requests credentials with the token of `kubeadm join`.
func (m *machine) connect(ctx context.Context) error {
	if _, err := os.Stat(credentials); os.IsNotExist(err) {
		if _, err := os.Stat(bootstrapCredentials); os.IsNotExist(err) {
			return nil
		}
		if err := bootstrap.LoadClientCert(ctx, credentials, bootstrapCredentials, "/var/lib/kubelet/pki", types.NodeName(m.name)); err != nil {
			return err
		}
	}
	config, err := clientcmd.BuildConfigFromFlags("", credentials)
	if err != nil {
		return err
	}
	client, err := kubernetes.NewForConfig(config)
	if err == nil {
		m.server = &server{core: client}
	}
	return err
}
