// Package embed takes the place of etcd's package of that name, so that no file of Kubernetes has to change. It starts
// the program that STORAGE_TESTS_ETCD names, instead of a server inside the test's process. It has only what the tests
// of k8s.io/apiserver use, so a test that needs a further setting does not compile.
package embed

import (
	"bufio"
	"fmt"
	"io"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"strings"
	"sync/atomic"
	"syscall"
	"time"

	"go.etcd.io/etcd/client/pkg/v3/transport"
)

// startMax limits the start of a server. Kubernetes gives an embedded one as long.
const startMax = time.Minute

type Config struct {
	Name, Dir, InitialCluster             string
	ListenPeerUrls, AdvertisePeerUrls     []url.URL
	ListenClientUrls, AdvertiseClientUrls []url.URL
	ClientTLSInfo                         transport.TLSInfo
	UnsafeNoFsync                         bool
	QuotaBackendBytes                     int64
	WatchProgressNotifyInterval           time.Duration
	// ZapLoggerBuilder is ignored, because the server's whole log goes to the test's output.
	ZapLoggerBuilder any
}

func NewConfig() *Config { return &Config{Name: "default"} }

func NewZapLoggerBuilder(any) any { return nil }

func (c *Config) InitialClusterFromName(name string) string {
	return name + "=" + c.AdvertisePeerUrls[0].String()
}

func (c *Config) flags() []string {
	list := func(urls []url.URL) string { return strings.Join(texts(urls), ",") }
	flags := []string{
		"--name=" + c.Name,
		"--data-dir=" + c.Dir,
		"--initial-cluster=" + c.InitialCluster,
		"--listen-peer-urls=" + list(c.ListenPeerUrls),
		"--initial-advertise-peer-urls=" + list(c.AdvertisePeerUrls),
		"--listen-client-urls=" + list(c.ListenClientUrls),
		"--advertise-client-urls=" + list(c.AdvertiseClientUrls),
		fmt.Sprint("--unsafe-no-fsync=", c.UnsafeNoFsync),
		fmt.Sprint("--quota-backend-bytes=", c.QuotaBackendBytes),
	}
	if c.WatchProgressNotifyInterval != 0 {
		flags = append(flags, fmt.Sprint("--watch-progress-notify-interval=", c.WatchProgressNotifyInterval))
	}
	if tls := c.ClientTLSInfo; tls.CertFile != "" {
		flags = append(flags, "--cert-file="+tls.CertFile, "--key-file="+tls.KeyFile, "--trusted-ca-file="+tls.TrustedCAFile)
	}
	return flags
}

func texts(urls []url.URL) (all []string) {
	for _, u := range urls {
		all = append(all, u.String())
	}
	return all
}

type Etcd struct{ Server *Server }

type Server struct {
	urls         []string
	command      *exec.Cmd
	isStopped    atomic.Bool
	ready, ended chan struct{}
	failure      chan error
}

// StartEtcd returns a server that is ready. It prints the line by which `run` counts the servers.
func StartEtcd(c *Config) (*Etcd, error) {
	s := &Server{
		urls:    texts(c.AdvertiseClientUrls),
		command: exec.Command(os.Getenv("STORAGE_TESTS_ETCD"), c.flags()...),
		ready:   make(chan struct{}),
		ended:   make(chan struct{}),
		failure: make(chan error, 1),
	}
	started := make(chan error)
	go s.run(started)
	if err := <-started; err != nil {
		return nil, err
	}
	select {
	case <-s.ready:
	case err := <-s.failure:
		return nil, err
	case <-time.After(startMax):
		s.Stop()
		return nil, fmt.Errorf("the server was not ready after %v", startMax)
	}
	_, err := os.Stat(filepath.Join(c.Dir, "member/journal/groups"))
	fmt.Printf("server started: journal=%t\n", err == nil)
	return &Etcd{s}, nil
}

// run starts the process, and returns when it has ended.
func (s *Server) run(started chan<- error) {
	// No server outlives a test that panics. The kernel sends this signal when the starting thread ends.
	runtime.LockOSThread()
	s.command.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	log, err := s.command.StderrPipe()
	if err == nil {
		err = s.command.Start()
	}
	started <- err
	if err != nil {
		return
	}
	s.follow(log)
	s.command.Wait()
	if !s.isStopped.Load() {
		s.failure <- fmt.Errorf("the server ended by itself: %v", s.command.ProcessState)
	}
	close(s.failure)
	close(s.ended)
}

// follow prints the log until the server and all its children have ended, and finds the line that announces readiness.
func (s *Server) follow(log io.Reader) {
	isReady := false
	lines := bufio.NewReader(log)
	for {
		line, err := lines.ReadString('\n')
		if err != nil {
			return
		}
		fmt.Printf("server %d: %s", s.command.Process.Pid, line)
		if !isReady && strings.Contains(line, "ready to serve client requests") {
			isReady = true
			close(s.ready)
		}
	}
}

// Stop kills the server, because an orderly stop would wait for the watches that the tests leave open.
func (s *Server) Stop() {
	s.isStopped.Store(true)
	s.command.Process.Kill()
	<-s.ended
}

func (e *Etcd) Close()                         { e.Server.Stop() }
func (e *Etcd) Err() <-chan error              { return e.Server.failure }
func (s *Server) ReadyNotify() <-chan struct{} { return s.ready }
func (s *Server) Cluster() *Server             { return s }
func (s *Server) ClientURLs() []string         { return s.urls }
