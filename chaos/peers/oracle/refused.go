package main

import (
	"context"
	"encoding/binary"
	"fmt"
	"io"
	"net/http"
	"strings"

	"google.golang.org/genproto/googleapis/api/annotations"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

// overHTTP2 speaks HTTP/2 without TLS, as gRPC does.
var overHTTP2 = func() *http.Client {
	protocols := new(http.Protocols)
	protocols.SetUnencryptedHTTP2(true)
	return &http.Client{Transport: &http.Transport{Protocols: protocols}}
}()

// A request is an HTTP request that no gRPC library sends.
type request struct {
	method, path, body string
	headers            map[string]string
}

// brokenCalls returns requests that each break a rule of gRPC, except the last one, which only has long headers.
func brokenCalls() []request {
	const grpc, read = "application/grpc", "/etcdserverpb.KV/Range"
	message, _ := proto.Marshal(&pb.RangeRequest{Key: k})
	body := string(binary.BigEndian.AppendUint32([]byte{0}, uint32(len(message)))) + string(message)
	all := []request{
		{"POST", read, body, map[string]string{"content-type": "application/grpcx"}},
		{"POST", read, "{}", map[string]string{"content-type": "application/json"}},
	}
	for _, call := range []request{
		{"GET", read, body, nil},
		{"GET", read, body, map[string]string{"grpc-timeout": "soon"}},
		{"POST", read, body, map[string]string{"grpc-timeout": "soon"}},
		{"POST", read, body, map[string]string{"grpc-timeout": "1n"}},
		{"POST", read, body, map[string]string{"x-bin": "?"}},
		{"POST", "/etcdserverpb.KV/Rename", body, nil},
		{"POST", "/Range", body, nil},
		{"POST", read, "", nil},
		{"POST", read, body[:6], nil},
		{"POST", read, body, map[string]string{"x": strings.Repeat("y", 80<<10)}},
	} {
		headers := map[string]string{"content-type": grpc}
		for name, value := range call.headers {
			headers[name] = value
		}
		all = append(all, request{call.method, call.path, call.body, headers})
	}
	return all
}

// withoutJSON returns requests with an invalid body for every path of etcd's gateway, with both prefixes. The answer
// shows whether the path is served. Methods that take a stream of requests are left out, because they wait for the
// first request.
func withoutJSON() (all []request) {
	protoregistry.GlobalFiles.RangeFiles(func(file protoreflect.FileDescriptor) bool {
		for i := range file.Services().Len() {
			methods := file.Services().Get(i).Methods()
			for j := range methods.Len() {
				method := methods.Get(j)
				rule, _ := proto.GetExtension(method.Options(), annotations.E_Http).(*annotations.HttpRule)
				for _, one := range append([]*annotations.HttpRule{rule}, rule.GetAdditionalBindings()...) {
					if path, found := strings.CutPrefix(one.GetPost(), "/v3/"); found && !method.IsStreamingClient() {
						all = append(all, request{"POST", "/v3/" + path, "[]", nil}, request{"POST", "/v3beta/" + path, "[]", nil})
					}
				}
			}
		}
		return true
	})
	return all
}

// refused sends requests to both sides, and compares the HTTP status and gRPC's code of the answers.
func (r *run) refused(client *http.Client, requests []request) error {
	for _, q := range requests {
		etcd, err := r.p.etcd.send(client, q)
		if err != nil {
			return err
		}
		subject, err := r.p.subject.send(client, q)
		if err != nil {
			return err
		}
		if err := differ(fmt.Sprintf("%s %s %.60q", q.method, q.path, q.headers), etcd, subject); err != nil {
			return err
		}
	}
	return nil
}

func (s *side) send(client *http.Client, q request) (string, error) {
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()
	// A reader of unknown length, so that an empty body is sent as a body, too.
	body := io.MultiReader(strings.NewReader(q.body))
	sent, err := http.NewRequestWithContext(ctx, q.method, "http://"+s.address+q.path, body)
	if err != nil {
		return "", err
	}
	for name, value := range q.headers {
		sent.Header.Set(name, value)
	}
	answer, err := client.Do(sent)
	if err != nil {
		return "", fmt.Errorf("%s: %w", s.name, err)
	}
	defer answer.Body.Close()
	if _, err := io.Copy(io.Discard, answer.Body); err != nil {
		return "", fmt.Errorf("%s: %w", s.name, err)
	}
	code := answer.Header.Get("grpc-status") + answer.Trailer.Get("grpc-status")
	return fmt.Sprintf("HTTP status %d, gRPC code %s", answer.StatusCode, code), nil
}
