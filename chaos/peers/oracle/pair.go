package main

import (
	"context"
	"fmt"
	"net"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"syscall"
	"time"

	"go.etcd.io/etcd/server/v3/embed"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	electionpb "go.etcd.io/etcd/server/v3/etcdserver/api/v3election/v3electionpb"
	lockpb "go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"
)

// A side is one of the two servers that are compared.
type side struct {
	name, address string
	// The JSON gateway that calls go through, or nil if they use gRPC.
	gateway     *gateway
	kv          pb.KVClient
	lease       pb.LeaseClient
	watch       pb.WatchClient
	maintenance pb.MaintenanceClient
	cluster     pb.ClusterClient
	auth        pb.AuthClient
	lock        lockpb.LockClient
	election    electionpb.ElectionClient
	// chosen maps each `slot + n` placeholder (see `step`) to the id that the server last chose for it. numbers maps
	// every id that the server chose to a serial number, which is equal on both sides. Both maps are needed, because a
	// slot may be reused while its earlier lease still exists.
	chosen, numbers map[int64]int64
	// The tokens of users.
	tokens map[string]string
	// The member id of this server.
	member int64
}

// A pair is etcd itself and the adapter that must behave like it. Both have the same history, so their answers can
// be compared directly.
type pair struct {
	etcd, subject *side
	stops         []func()
	// The revisions of past compactions. For these, etcd returns the hash from before the compaction.
	hashed map[int64]bool
	// Whether a sequence may have left users and roles.
	hasUsers bool
}

func (p *pair) sides() []*side { return []*side{p.etcd, p.subject} }

func (p *pair) stop() {
	for _, stop := range p.stops {
		stop()
	}
}

func connect(name, address string, asJSON bool) (*side, error) {
	all := grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(1<<30), grpc.MaxCallSendMsgSize(1<<30))
	client, err := grpc.NewClient(address, grpc.WithTransportCredentials(insecure.NewCredentials()), all)
	if err != nil {
		return nil, err
	}
	var conn grpc.ClientConnInterface = client
	var through *gateway
	if asJSON {
		through = &gateway{ClientConn: client, address: address}
		conn = through
	}
	return &side{
		name:        name,
		address:     address,
		gateway:     through,
		kv:          pb.NewKVClient(conn),
		lease:       pb.NewLeaseClient(conn),
		watch:       pb.NewWatchClient(conn),
		maintenance: pb.NewMaintenanceClient(conn),
		cluster:     pb.NewClusterClient(conn),
		auth:        pb.NewAuthClient(conn),
		lock:        lockpb.NewLockClient(conn),
		election:    electionpb.NewElectionClient(conn),
		chosen:      map[int64]int64{},
		numbers:     map[int64]int64{},
		tokens:      map[string]string{},
	}, nil
}

// newPair starts a real etcd within this process. It also starts an adapter, unless endpoint names a running one.
func newPair(adapter, endpoint string, asJSON bool) (*pair, error) {
	p := &pair{hashed: map[int64]bool{}}
	address, err := p.startEtcd()
	for attempt := 0; err != nil && attempt < 3; attempt++ {
		// Another process may have taken the port.
		address, err = p.startEtcd()
	}
	if err == nil {
		p.etcd, err = connect("etcd", address, asJSON)
	}
	if err == nil && endpoint == "" {
		endpoint, err = p.startAdapter(adapter)
	}
	if err == nil {
		p.subject, err = connect("adapter", endpoint, asJSON)
	}
	if err == nil {
		for _, s := range p.sides() {
			ctx, cancel := context.WithTimeout(context.Background(), 30*time.Second)
			var answer *pb.RangeResponse
			answer, err = s.kv.Range(ctx, &pb.RangeRequest{Key: []byte("a")}, grpc.WaitForReady(true))
			cancel()
			if err != nil {
				err = fmt.Errorf("%s does not answer: %w", s.name, err)
				break
			}
			s.member = int64(answer.Header.MemberId)
		}
	}
	if err != nil {
		p.stop()
		return nil, err
	}
	return p, nil
}

// inMemory returns a directory in memory, because other tests can keep the disk so busy that requests time out. If
// there is no such directory, it returns "", which means the default directory.
func inMemory() string {
	if place, err := os.MkdirTemp("/dev/shm", "oracle-"); err == nil {
		os.Remove(place)
		return "/dev/shm"
	}
	return ""
}

func (p *pair) startEtcd() (string, error) {
	dir, err := os.MkdirTemp(inMemory(), "oracle-etcd-")
	if err != nil {
		return "", err
	}
	p.stops = append(p.stops, func() { os.RemoveAll(dir) })
	anywhere := []url.URL{{Scheme: "http", Host: "127.0.0.1:0"}}
	// Choose the port here instead of using port 0, because etcd's JSON gateway connects to the configured address.
	client, err := freeAddress()
	if err != nil {
		return "", err
	}
	somewhere := []url.URL{{Scheme: "http", Host: client}}
	cfg := embed.NewConfig()
	cfg.Name = "reference"
	cfg.Dir = filepath.Join(dir, "data")
	cfg.ListenClientUrls, cfg.AdvertiseClientUrls = somewhere, somewhere
	cfg.ListenPeerUrls, cfg.AdvertisePeerUrls = anywhere, anywhere
	cfg.InitialCluster = cfg.InitialClusterFromName(cfg.Name)
	// Skip fsync, because etcd serves only as the reference and its data need not survive.
	cfg.UnsafeNoFsync = true
	cfg.BcryptCost = 4
	cfg.LogLevel = "fatal"
	cfg.LogOutputs = []string{"/dev/null"}
	etcd, err := embed.StartEtcd(cfg)
	if err != nil {
		return "", err
	}
	p.stops = append([]func(){etcd.Close}, p.stops...)
	select {
	case <-etcd.Server.ReadyNotify():
	case <-time.After(30 * time.Second):
		return "", fmt.Errorf("etcd does not become ready")
	}
	return etcd.Clients[0].Addr().String(), nil
}

func (p *pair) startAdapter(program string) (string, error) {
	// Another process may take the port in between. Then the adapter exits, and another port is tried.
	for attempt := 0; ; attempt++ {
		address, err := freeAddress()
		if err != nil {
			return "", err
		}
		dir, err := os.MkdirTemp(inMemory(), "oracle-adapter-")
		if err != nil {
			return "", err
		}
		p.stops = append(p.stops, func() { os.RemoveAll(dir) })
		listen := "http://" + address
		command := exec.Command(program, "--ephemeral", "--name", "subject", "--data-dir", filepath.Join(dir, "data"),
			"--listen-client-urls", listen, "--advertise-client-urls", listen, "--log-level", "warn", "--bcrypt-cost", "4")
		log, err := os.Create(filepath.Join(dir, "log"))
		if err != nil {
			return "", err
		}
		command.Stderr, command.Stdout = log, log
		// Let the kernel kill the adapter, because no cleanup runs if etcd panics in this process.
		command.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
		if err := command.Start(); err != nil {
			return "", err
		}
		ended := make(chan struct{})
		go func() { command.Wait(); close(ended) }()
		stop := func() { command.Process.Kill(); <-ended }
		if answers(address, ended) {
			p.stops = append([]func(){stop}, p.stops...)
			return address, nil
		}
		stop()
		text, _ := os.ReadFile(log.Name())
		if attempt == 3 {
			return "", fmt.Errorf("the adapter does not answer; its log: %s", text)
		}
	}
}

func freeAddress() (string, error) {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		return "", err
	}
	defer listener.Close()
	return listener.Addr().String(), nil
}

func answers(address string, ended chan struct{}) bool {
	for tries := 0; tries < 1000; tries++ {
		select {
		case <-ended:
			return false
		default:
		}
		if conn, err := net.Dial("tcp", address); err == nil {
			conn.Close()
			return true
		}
		time.Sleep(10 * time.Millisecond)
	}
	return false
}
