package main

// The lease renewals of very many nodes.
//
// etcd's client takes about as much processor time for a call as the servers do, so it cannot send 10,000 calls a second
// beside them on a small machine. This file sends the same calls, but writes the frames of HTTP/2 itself, on one
// connection without TLS, and without a goroutine for each call.

import (
	"bufio"
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"math"
	"net"
	"net/url"
	"strings"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"
	"google.golang.org/protobuf/proto"
)

const (
	// The renewals that have become due are sent together, this often.
	sendEvery = 10 * time.Millisecond
	// Further renewals wait in this program, so a store that is too slow gets fewer. The wait counts as latency.
	// An adapter takes 10,000 calls on one connection.
	renewalsInFlight = 8192
	// etcd refuses writes while 5,000 wait to be applied, and a lease that cannot be created ends the run.
	leasesCreatedAtOnce = 2000
	// This is longer than the pauses before and after the renewals, in which the program waits for other calls.
	silenceMax = 3 * callTimeout
	// A message of gRPC begins with a flag and its length.
	messageHeader = 5
	// What each side of HTTP/2 may send before the other grants more.
	firstWindow = 65535
)

// kubelets renew the leases of a kind's objects in turn.
type kubelets struct {
	leases *kind
	lease  *life
	host   string

	// The lock covers all fields below, and the framer's writes.
	sync.Mutex
	output     *bufio.Writer
	framer     *http2.Framer
	encoder    *hpack.Encoder
	headers    bytes.Buffer
	sendWindow int
	// The bytes that the server has not been granted anew.
	received   uint32
	nextStream uint32
	calls      map[uint32]*renewal
}

type renewal struct {
	node *object
	// The bytes of the key and the value.
	bytes    int
	response []byte
	done     func(error)
}

// newKubelets connects to the first URL of the leases' store, and creates the lease of each node.
func newKubelets(lease *life, nodes int) *kubelets {
	first, _, _ := strings.Cut(storeOf(leasePrefix).urls, ",")
	address := must(url.Parse(first))
	if address.Scheme != "http" {
		check(errors.New("--nodes needs a URL with http"))
	}
	connection := must(net.DialTimeout("tcp", address.Host, callTimeout))
	k := &kubelets{
		leases:     newKind(leasePrefix, nodes, false),
		lease:      lease,
		host:       address.Host,
		output:     bufio.NewWriterSize(connection, 1<<16),
		sendWindow: firstWindow,
		nextStream: 1,
		calls:      map[uint32]*renewal{},
	}
	k.encoder = hpack.NewEncoder(&k.headers)
	k.framer = http2.NewFramer(k.output, bufio.NewReaderSize(impatient{connection}, 1<<16))
	k.framer.ReadMetaHeaders = hpack.NewDecoder(4096, nil)
	k.framer.SetReuseFrames()
	must(k.output.WriteString(http2.ClientPreface))
	check(k.framer.WriteSettings())
	check(k.framer.WriteWindowUpdate(0, math.MaxInt32-firstWindow))
	go k.receive()

	for i := range k.leases.objects {
		k.send(&k.leases.objects[i], check)
		if (i+1)%leasesCreatedAtOnce == 0 {
			k.drain()
		}
	}
	k.drain()
	return k
}

// renew renews each lease once in `renewalSeconds`, until the run ends.
func (k *kubelets) renew(r *run) {
	nodes := k.leases.objects
	interval := renewalSeconds * time.Second / time.Duration(len(nodes))
	next := time.Now()
	for turn := 0; !r.hasEnded.Load(); turn++ {
		if time.Now().Before(next) {
			k.flush()
			time.Sleep(max(sendEvery, time.Until(next)))
		}
		due, isTimed := next, r.isMeasured.Load()
		k.send(&nodes[turn%len(nodes)], func(err error) {
			r.count(k.leases, due, isTimed, err)
			if time.Since(due) > renewalSeconds*time.Second {
				r.problems.add("a renewal took so long that a kubelet would have given up", 1)
			}
		})
		next = next.Add(interval)
	}
	k.drain()
}

// send begins the transaction of `kind.commit`. The goroutine that receives its answer calls `done`.
func (k *kubelets) send(node *object, done func(error)) {
	// The node's previous renewal is still under way only after a stall of `renewalSeconds`.
	if !node.TryLock() {
		k.flush()
		node.Lock()
	}
	key, value := []byte(k.leases.key(node)), k.lease.value(node.id, 0)
	message := encodeTxn(key, value, node.revision)

	k.Lock()
	defer k.Unlock()
	for len(k.calls) >= renewalsInFlight || k.sendWindow < len(message) {
		k.pause()
	}
	stream := k.nextStream
	k.nextStream += 2
	k.sendWindow -= len(message)
	k.calls[stream] = &renewal{node: node, bytes: len(key) + len(value), done: done}
	check(k.framer.WriteHeaders(http2.HeadersFrameParam{StreamID: stream, BlockFragment: k.encodeHeaders(), EndHeaders: true}))
	check(k.framer.WriteData(stream, true, message))
}

func (k *kubelets) encodeHeaders() []byte {
	k.headers.Reset()
	for _, field := range [...]hpack.HeaderField{
		{Name: ":method", Value: "POST"},
		{Name: ":scheme", Value: "http"},
		{Name: ":path", Value: "/etcdserverpb.KV/Txn"},
		{Name: ":authority", Value: k.host},
		{Name: "content-type", Value: "application/grpc"},
		{Name: "te", Value: "trailers"},
	} {
		check(k.encoder.WriteField(field))
	}
	return k.headers.Bytes()
}

func encodeTxn(key, value []byte, revision int64) []byte {
	txn := &pb.TxnRequest{
		Compare: []*pb.Compare{{Key: key, Target: pb.Compare_MOD, TargetUnion: &pb.Compare_ModRevision{ModRevision: revision}}},
		Success: []*pb.RequestOp{{Request: &pb.RequestOp_RequestPut{RequestPut: &pb.PutRequest{Key: key, Value: value}}}},
	}
	message := must(proto.MarshalOptions{}.MarshalAppend(make([]byte, messageHeader), txn))
	binary.BigEndian.PutUint32(message[1:], uint32(len(message)-messageHeader))
	return message
}

func (k *kubelets) flush() {
	k.Lock()
	defer k.Unlock()
	check(k.output.Flush())
}

// drain waits until all calls have ended.
func (k *kubelets) drain() {
	k.Lock()
	defer k.Unlock()
	for len(k.calls) > 0 {
		k.pause()
	}
}

// pause sends what is buffered, and releases the lock for a while. It does not wake for each answer, because the calls
// would then go out one by one, which costs most when the machine is already behind.
func (k *kubelets) pause() {
	check(k.output.Flush())
	k.Unlock()
	time.Sleep(sendEvery)
	k.Lock()
}

// An impatient connection fails if the server is silent for `silenceMax`.
type impatient struct{ net.Conn }

func (c impatient) Read(buffer []byte) (int, error) {
	check(c.SetReadDeadline(time.Now().Add(silenceMax)))
	return c.Conn.Read(buffer)
}

// receive ends the program if the connection breaks.
func (k *kubelets) receive() {
	for {
		frame := must(k.framer.ReadFrame())
		k.Lock()
		k.handle(frame)
		k.Unlock()
	}
}

func (k *kubelets) handle(frame http2.Frame) {
	stream := frame.Header().StreamID
	switch frame := frame.(type) {
	case *http2.DataFrame:
		k.calls[stream].response = append(k.calls[stream].response, frame.Data()...)
		k.received += frame.Length
		if k.received >= firstWindow {
			check(k.framer.WriteWindowUpdate(0, k.received))
			k.received = 0
		}
	case *http2.MetaHeadersFrame:
		if frame.StreamEnded() {
			k.end(stream, statusOf(frame))
		}
	case *http2.RSTStreamFrame:
		k.end(stream, fmt.Errorf("a stream was reset with %v", frame.ErrCode))
	case *http2.WindowUpdateFrame:
		if stream == 0 {
			k.sendWindow += int(frame.Increment)
		}
	case *http2.SettingsFrame:
		if !frame.IsAck() {
			check(k.framer.WriteSettingsAck())
		}
	case *http2.PingFrame:
		check(k.framer.WritePing(true, frame.Data))
	case *http2.GoAwayFrame:
		check(fmt.Errorf("the server closes the connection with %v", frame.ErrCode))
	}
}

func statusOf(trailers *http2.MetaHeadersFrame) error {
	var status, text string
	for _, field := range trailers.Fields {
		switch field.Name {
		case "grpc-status":
			status = field.Value
		case "grpc-message":
			text = field.Value
		}
	}
	if status != "0" {
		return fmt.Errorf("status %s: %s", status, text)
	}
	return nil
}

// end ignores a stream that has ended before, because a server may reset a stream after its answer.
func (k *kubelets) end(stream uint32, err error) {
	call := k.calls[stream]
	if call == nil {
		return
	}
	if err == nil {
		err = k.acknowledge(call)
	}
	if err != nil {
		// The write may have taken effect, so the key's revision is unknown.
		call.node.replace()
	}
	call.node.Unlock()
	call.done(err)
	delete(k.calls, stream)
}

func (k *kubelets) acknowledge(call *renewal) error {
	var response pb.TxnResponse
	if len(call.response) < messageHeader || proto.Unmarshal(call.response[messageHeader:], &response) != nil {
		return errors.New("an answer was no TxnResponse")
	}
	if !response.Succeeded {
		return errChanged
	}
	call.node.revision = response.Header.Revision
	k.leases.puts.Add(1)
	k.leases.bytes.Add(int64(call.bytes))
	return nil
}
