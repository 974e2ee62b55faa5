package main

// Recorded objects, and the values of other objects that are made from them.

import (
	"bytes"
	"crypto/aes"
	"crypto/cipher"
	"encoding/gob"
	"fmt"
	"os"
)

// The versions of a pod, in their order. The deletion of its key follows them.
const (
	created = iota
	bound
	pending
	running
	ready
	terminating
	succeeded
	released
	podVersions
)

type recording struct {
	// The lives of one pod of each job, by the size in KB.
	Pods  map[int][]*life
	Lease *life
	Event *life
}

// A life has the values that the API server has stored for one object.
type life struct {
	Versions []version
}

type version struct {
	Value []byte
	// The parts of the value that differ between two objects of the same template.
	IDs []place
}

// A place is where a value has one of its object's ids.
type place struct {
	ID, Offset, Length int
}

func newLife(values [][]byte, ids []string) *life {
	l := &life{}
	for _, value := range values {
		v := version{Value: value}
		for number, id := range ids {
			for from := 0; ; from += len(id) {
				skipped := bytes.Index(value[from:], []byte(id))
				if skipped < 0 {
					break
				}
				from += skipped
				v.IDs = append(v.IDs, place{number, from, len(id)})
			}
		}
		l.Versions = append(l.Versions, v)
	}
	return l
}

// value returns a version with the ids of another object, so that no two objects have the same value.
func (l *life) value(object, version int) []byte {
	// More than the ids of any object, so that no two ids have the same seed.
	const idsMax = 32
	recorded := l.Versions[version]
	value := bytes.Clone(recorded.Value)
	for _, place := range recorded.IDs {
		copy(value[place.Offset:], newGenerator(object*idsMax+place.ID).hex(place.Length))
	}
	return value
}

var sealer = must(cipher.NewGCMWithRandomNonce(must(aes.NewCipher(make([]byte, 32)))))

// encrypt does what an API server does with encryption at rest. The result does not compress.
func encrypt(value []byte) []byte {
	return sealer.Seal([]byte("k8s:enc:aesgcm:v1:key:"), nil, value, nil)
}

// save replaces the file atomically, because its existence tells that the recording is complete.
func (r *recording) save() {
	var encoded bytes.Buffer
	check(gob.NewEncoder(&encoded).Encode(r))
	part := fmt.Sprint(*recordingFile, ".part.", os.Getpid())
	check(os.WriteFile(part, encoded.Bytes(), 0o644))
	check(os.Rename(part, *recordingFile))
}

func readRecording() *recording {
	file := must(os.Open(*recordingFile))
	defer file.Close()
	r := &recording{}
	check(gob.NewDecoder(file).Decode(r))
	return r
}

func (r *recording) podsOf(kb int) []*life {
	if r.Pods[kb] == nil {
		check(fmt.Errorf("the recording has no pods of %d KB: choose 10, 30 or 100", kb))
	}
	return r.Pods[kb]
}
