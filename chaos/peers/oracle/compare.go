package main

import (
	"fmt"
	"regexp"
	"strings"

	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/encoding/prototext"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

// An answer is the response or the error of one side.
type answer struct {
	msg proto.Message
	err error
}

// A difference holds two answers that should be equal.
type difference struct {
	about         string
	etcd, subject string
}

func (d *difference) Error() string {
	etcd, subject := cutCommonPrefix(shortenZeros(d.etcd), shortenZeros(d.subject))
	return fmt.Sprintf("%s\n      etcd:    %s\n      adapter: %s", d.about, etcd, subject)
}

// shortenZeros shortens long runs of zero bytes, because large values consist of them.
func shortenZeros(text string) string { return zeros.ReplaceAllString(text, `\x00...`) }

var zeros = regexp.MustCompile(`(\\x00|\\000){4,}`)

// cutCommonPrefix removes most of a long common prefix of two texts.
func cutCommonPrefix(a, b string) (string, string) {
	const before = 300
	same := 0
	for same < min(len(a), len(b)) && a[same] == b[same] {
		same++
	}
	if same <= before {
		return a, b
	}
	same -= before
	return "..." + a[same:], "..." + b[same:]
}

func differ(about, etcd, subject string) error {
	if etcd == subject {
		return nil
	}
	return &difference{about, etcd, subject}
}

type withHeader interface{ GetHeader() *pb.ResponseHeader }

// normalized returns the text of an answer without the values that may differ: ids of the cluster and of members, terms,
// indexes, and ids of leases that a server chose. It marks headers that lack ids or the term.
func (s *side) normalized(a answer) string {
	if a.err != nil {
		st := status.Convert(a.err)
		return fmt.Sprintf("%s %q", st.Code(), st.Message())
	}
	msg := proto.Clone(a.msg)
	problem := ""
	if msg, ok := msg.(withHeader); ok && msg.GetHeader() != nil {
		header := msg.GetHeader()
		if header.ClusterId == 0 || header.MemberId == 0 || header.RaftTerm == 0 {
			problem = " (a header without ids or term)"
		}
		header.ClusterId, header.MemberId, header.RaftTerm = 0, 0, 0
	}
	s.numberChosenIDs(msg)
	return text(msg) + problem
}

// numberChosenIDs replaces the ids of leases that this side chose with serial numbers, which are equal on both sides.
func (s *side) numberChosenIDs(msg proto.Message) {
	if len(s.numbers) == 0 {
		return
	}
	walk(msg.ProtoReflect(), func(_ protoreflect.Message, field protoreflect.FieldDescriptor, n int64) int64 {
		if number, ok := s.numbers[n]; ok && (field.Name() == "lease" || field.Name() == "ID") {
			return number
		}
		return n
	})
}

func text(msg proto.Message) string {
	// Normalize spaces, because prototext inserts them at random to keep programs from relying on its format.
	return strings.Join(strings.Fields(prototext.MarshalOptions{}.Format(msg)), " ")
}

// hideKeysOnlyLeases removes the leases that etcd 3.7 omits from a range of keys only (etcd#22209). An adapter returns
// them, and the test of RG-3 compares them with those of etcd 3.6.
func hideKeysOnlyLeases(request *pb.RangeRequest, response *pb.RangeResponse) {
	if request.GetKeysOnly() && request.GetSortTarget() != pb.RangeRequest_VALUE {
		for _, kv := range response.GetKvs() {
			kv.Lease = 0
		}
	}
}

// hideKeysOnlyLeasesInTxn does the same for each range of the branch that ran.
func hideKeysOnlyLeasesInTxn(request *pb.TxnRequest, response *pb.TxnResponse) {
	branch := request.GetFailure()
	if response.GetSucceeded() {
		branch = request.GetSuccess()
	}
	answers := response.GetResponses()
	for i := range min(len(branch), len(answers)) {
		hideKeysOnlyLeases(branch[i].GetRequestRange(), answers[i].GetResponseRange())
		hideKeysOnlyLeasesInTxn(branch[i].GetRequestTxn(), answers[i].GetResponseTxn())
	}
}
