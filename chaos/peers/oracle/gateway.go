package main

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"reflect"
	"slices"
	"strings"
	"sync/atomic"

	"github.com/grpc-ecosystem/grpc-gateway/v2/runtime"
	"google.golang.org/genproto/googleapis/api/annotations"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

// A gateway is a connection that sends calls as JSON over HTTP/1.1, through the server's JSON gateway. Everything that
// is compared over gRPC is therefore also compared over JSON, and each answer must be the JSON that etcd's own
// marshaler writes.
//
// Watches still use gRPC, because over HTTP/1.1 etcd sends no response until the request has ended, and a sequence
// keeps sending on its watch streams. See `historyAsJSON`.
type gateway struct {
	*grpc.ClientConn
	address string
	calls   atomic.Int64
}

// path returns the HTTP path to which etcd's protocol files map a method, or "" if there is none.
func path(method string) string {
	name := protoreflect.FullName(strings.ReplaceAll(strings.TrimPrefix(method, "/"), "/", "."))
	found, err := protoregistry.GlobalFiles.FindDescriptorByName(name)
	if err != nil {
		return ""
	}
	rule, _ := proto.GetExtension(found.Options(), annotations.E_Http).(*annotations.HttpRule)
	return rule.GetPost()
}

func (g *gateway) Invoke(ctx context.Context, method string, args, reply any, _ ...grpc.CallOption) error {
	answer, err := g.post(ctx, path(method), args.(proto.Message))
	if err != nil {
		return err
	}
	defer answer.Body.Close()
	body, err := io.ReadAll(answer.Body)
	if err != nil {
		return err
	}
	if answer.StatusCode != http.StatusOK {
		return refusal(answer, body, true)
	}
	return read(body, reply.(proto.Message))
}

// post sends messages as JSON. Calls alternate between the proto spelling and the JSON spelling of field names.
func (g *gateway) post(ctx context.Context, path string, messages ...proto.Message) (*http.Response, error) {
	options := protojson.MarshalOptions{UseProtoNames: g.calls.Add(1)%2 == 0}
	var body bytes.Buffer
	for _, message := range messages {
		text, err := options.Marshal(message)
		if err != nil {
			return nil, err
		}
		body.Write(text)
	}
	request, err := http.NewRequestWithContext(ctx, http.MethodPost, "http://"+g.address+path, &body)
	if err != nil {
		return nil, err
	}
	// The gateways take a user's token from this header.
	if sent, ok := metadata.FromOutgoingContext(ctx); ok && len(sent["token"]) > 0 {
		request.Header.Set("Authorization", sent["token"][0])
	}
	return http.DefaultClient.Do(request)
}

// refusal returns the error that a body describes. If the error is the first item of the response, the HTTP status must
// match its code.
func refusal(answer *http.Response, body []byte, first bool) error {
	var refused struct {
		Code    codes.Code
		Message string
	}
	err := json.Unmarshal(body, &refused)
	if err != nil || first && runtime.HTTPStatusFromCode(refused.Code) != answer.StatusCode {
		return fmt.Errorf("%s: %q", answer.Status, body)
	}
	return status.Error(refused.Code, refused.Message)
}

// read parses a message, and checks that its JSON equals the JSON that etcd would write.
func read(body []byte, into proto.Message) error {
	if err := protojson.Unmarshal(body, into); err != nil {
		return fmt.Errorf("%w in %s", err, body)
	}
	expected, err := protojson.MarshalOptions{UseProtoNames: true}.Marshal(into)
	if err != nil {
		return err
	}
	var is, should any
	if err := json.Unmarshal(body, &is); err != nil {
		return err
	}
	if err := json.Unmarshal(expected, &should); err != nil {
		return err
	}
	if !reflect.DeepEqual(is, should) {
		return fmt.Errorf("the body is %s, but etcd would write %s", body, expected)
	}
	return nil
}

func (g *gateway) NewStream(ctx context.Context, desc *grpc.StreamDesc, method string, opts ...grpc.CallOption) (grpc.ClientStream, error) {
	if path(method) == "" || desc.StreamName == "Watch" {
		return g.ClientConn.NewStream(ctx, desc, method, opts...)
	}
	return &lines{ctx: ctx, gateway: g, path: path(method)}, nil
}

// lines is a stream of responses. All requests are sent before the first response is read.
type lines struct {
	ctx      context.Context
	gateway  *gateway
	path     string
	requests []proto.Message
	answer   *http.Response
	decoder  *json.Decoder
}

func (l *lines) Header() (metadata.MD, error) { return nil, nil }
func (l *lines) Trailer() metadata.MD         { return nil }
func (l *lines) CloseSend() error             { return nil }
func (l *lines) Context() context.Context     { return l.ctx }

func (l *lines) SendMsg(message any) error {
	l.requests = append(l.requests, message.(proto.Message))
	return nil
}

func (l *lines) RecvMsg(into any) error {
	first := l.answer == nil
	if first {
		answer, err := l.gateway.post(l.ctx, l.path, l.requests...)
		if err != nil {
			return err
		}
		context.AfterFunc(l.ctx, func() { answer.Body.Close() })
		l.answer, l.decoder = answer, json.NewDecoder(answer.Body)
	}
	var line struct{ Result, Error json.RawMessage }
	if err := l.decoder.Decode(&line); err != nil {
		return err
	}
	if line.Error != nil {
		return refusal(l.answer, line.Error, first)
	}
	return read(line.Result, into.(proto.Message))
}

// historyAsJSON reads all events since the last compaction through the gateways, and compares them.
func (r *run) historyAsJSON() error {
	from := r.compacted + 1
	if r.p.etcd.gateway == nil || from > r.revision {
		return nil
	}
	// Keys whose names the servers chose.
	hidden := map[*side][]string{r.p.etcd: r.all[0].hidden, r.p.subject: r.all[1].hidden}
	everything := []byte{0}
	create := &pb.WatchCreateRequest{Key: everything, RangeEnd: everything, StartRevision: from}
	return r.expectSame("the history as JSON", func(ctx context.Context, s *side) (proto.Message, error) {
		ctx, err := s.asRoot(ctx)
		if err != nil {
			return nil, err
		}
		ctx, cancel := context.WithCancel(ctx)
		defer cancel()
		calls := &lines{ctx: ctx, gateway: s.gateway, path: "/v3/watch"}
		if err := calls.SendMsg(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: create}}); err != nil {
			return nil, err
		}
		all := &pb.WatchResponse{}
		for len(all.Events) == 0 || all.Events[len(all.Events)-1].Kv.ModRevision < r.revision {
			response := &pb.WatchResponse{}
			if err := calls.RecvMsg(response); err != nil {
				return nil, err
			}
			all.Events = append(all.Events, response.Events...)
		}
		for _, event := range all.Events {
			if slices.Contains(hidden[s], string(event.Kv.Key)) {
				event.Kv.Key, event.Kv.Lease = nil, 0
			}
		}
		return all, nil
	})
}
