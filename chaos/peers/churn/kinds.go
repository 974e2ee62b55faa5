package main

// How API servers write pods, node leases and events.

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

const (
	podPrefix   = "/registry/pods/default/"
	leasePrefix = "/registry/leases/kube-node-lease/"
	eventPrefix = "/registry/events/default/"
)

// The writes in flight while a kind's first objects are created.
const createdAtOnce = 64

var errChanged = errors.New("a key did not have the revision of its last write")

// An object is what an API server knows of one key. It is locked during each write.
type object struct {
	sync.Mutex
	id int
	// The revision of the key's last change, or 0 before its creation.
	revision int64
	// The version of a pod that is written next.
	step int
}

// replace makes this a new object, which has no key yet.
func (o *object) replace() {
	o.id = rand.Int()
	o.revision = 0
	o.step = created
}

// A kind has objects that are written in turn.
type kind struct {
	prefix string
	store  store
	// One for each API server.
	clients     []*clientv3.Client
	isEncrypted bool
	objects     []object
	// Makes the next write of an object.
	write func(*object) error

	turn atomic.Int64
	// Acknowledged puts, and the bytes of the keys and values of all acknowledged writes.
	puts, bytes atomic.Int64
}

func newKind(prefix string, objects int, isEncrypted bool) *kind {
	k := &kind{prefix: keyRoot + prefix, store: storeOf(prefix), isEncrypted: isEncrypted, objects: make([]object, objects)}
	k.clients = k.store.connect()
	for i := range k.objects {
		k.objects[i].replace()
	}
	return k
}

func (k *kind) key(o *object) string { return fmt.Sprintf("%s%016x", k.prefix, o.id) }

// createAll makes the first write of each object.
func (k *kind) createAll() {
	forEach(len(k.objects), createdAtOnce, func(i int) { check(k.write(&k.objects[i])) })
}

// writeNext writes the object whose turn it is.
func (k *kind) writeNext() error {
	o := &k.objects[int(k.turn.Add(1))%len(k.objects)]
	o.Lock()
	defer o.Unlock()
	err := k.write(o)
	if err != nil {
		// The write may have taken effect, so the key's revision is unknown.
		o.replace()
	}
	return err
}

func (k *kind) put(server int, o *object, value []byte, options ...clientv3.OpOption) error {
	if k.isEncrypted {
		value = encrypt(value)
	}
	put := clientv3.OpPut(k.key(o), "", options...)
	put.WithValueBytes(value)
	err := k.commit(server, o, put)
	if err == nil {
		k.puts.Add(1)
	}
	return err
}

// commit sends the transaction with which an API server makes every change.
func (k *kind) commit(server int, o *object, change clientv3.Op) error {
	ctx, cancel := callContext()
	defer cancel()
	key := k.key(o)
	txn := k.clients[server].Txn(ctx).If(clientv3.Compare(clientv3.ModRevision(key), "=", o.revision)).Then(change)
	// After a conflict, Kubernetes 1.38 takes the object from its watch cache, unless it encrypts.
	if o.revision != 0 && k.isEncrypted {
		txn = txn.Else(clientv3.OpGet(key))
	}
	response, err := txn.Commit()
	if err != nil {
		return err
	}
	if !response.Succeeded {
		return errChanged
	}
	o.revision = response.Header.Revision
	k.bytes.Add(int64(len(key) + len(change.ValueBytes())))
	return nil
}

// newPods returns pods that go through their lives, and are then replaced. They use the first `servers` API servers.
func newPods(lives []*life, count, servers int, isEncrypted bool, problems *problems) *kind {
	k := newKind(podPrefix, count, isEncrypted)
	k.write = func(o *object) error {
		server := rand.IntN(servers)
		if o.step == podVersions {
			defer o.replace()
			return k.commit(server, o, clientv3.OpDelete(k.key(o)))
		}
		// An API server reads a pod for each DELETE. The write does not wait for that, so that its latency is its own.
		if o.step == terminating || o.step == released {
			go k.read(server, k.key(o), problems)
		}
		value := lives[o.id%len(lives)].value(o.id, o.step)
		o.step++
		return k.put(server, o, value)
	}
	// The pods begin at different ages, so that every moment has the same mixture of writes.
	for i := range k.objects {
		k.objects[i].step = i % podVersions
	}
	k.createAll()
	return k
}

// read sends what an API server sends for a GET. Unless it encrypts, it asks only for the current revision, and takes the
// object from its watch cache.
func (k *kind) read(server int, key string, problems *problems) {
	if !k.isEncrypted {
		key = k.prefix
	}
	ctx, cancel := callContext()
	defer cancel()
	if _, err := k.clients[server].Get(ctx, key, clientv3.WithLimit(1)); err != nil {
		problems.add("a read failed: "+err.Error(), 1)
	}
}

// newLeases returns the leases of nodes. Each node keeps its API server.
func newLeases(lease *life, nodes int, isEncrypted bool) *kind {
	k := newKind(leasePrefix, nodes, isEncrypted)
	k.write = func(o *object) error { return k.put(o.id%len(k.clients), o, lease.value(o.id, 0)) }
	k.createAll()
	return k
}

// newEvents returns events that are only created. They expire after `ttl`.
func newEvents(event *life, ttl time.Duration, isEncrypted bool) *kind {
	// The most events that can be in flight.
	const objects = 1000
	k := newKind(eventPrefix, objects, isEncrypted)
	leases := make([]sharedLease, len(k.clients))
	k.write = func(o *object) error {
		o.replace()
		server := o.id % len(k.clients)
		lease, err := leases[server].get(k.clients[server], ttl)
		if err != nil {
			return err
		}
		return k.put(server, o, event.value(o.id, 0), clientv3.WithLease(lease))
	}
	return k
}

// An API server uses one lease of etcd for all its events, and takes a new one after a twentieth of their TTL.
type sharedLease struct {
	sync.Mutex
	id    clientv3.LeaseID
	until time.Time
}

func (l *sharedLease) get(client *clientv3.Client, ttl time.Duration) (clientv3.LeaseID, error) {
	l.Lock()
	defer l.Unlock()
	if time.Now().Before(l.until) {
		return l.id, nil
	}
	ctx, cancel := callContext()
	defer cancel()
	granted, err := client.Grant(ctx, int64(ttl.Seconds()))
	if err != nil {
		return 0, err
	}
	l.id = granted.ID
	l.until = time.Now().Add(ttl / 20)
	return l.id, nil
}

// markAsKubernetes writes a key that every cluster has. Adapters know Kubernetes by it, and then use their partitions.
// It first refuses a real cluster, because the load would overwrite that key and compact.
func markAsKubernetes(clients []*clientv3.Client) {
	for _, client := range clients {
		refuseKubernetes(client)
		ctx, cancel := callContext()
		must(client.Put(ctx, "/registry/namespaces/kube-system", "kube-system"))
		cancel()
	}
}

func refuseKubernetes(client *clientv3.Client) {
	ctx, cancel := callContext()
	defer cancel()
	if must(client.Get(ctx, "/registry/namespaces/default", clientv3.WithCountOnly())).Count > 0 {
		check(fmt.Errorf("refusing %s, because it holds Kubernetes' data", urlOf(client)))
	}
}
