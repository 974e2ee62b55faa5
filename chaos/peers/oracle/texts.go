package main

import (
	"bufio"
	"fmt"
	"io"
	"strings"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// checkTexts reads the errors of an adapter, one per line: name, code and text, separated by tabs. It reports the
// errors that etcd's own client would not recognize. Errors without a code are not in the client's table, so the named
// cases compare them instead.
func checkTexts(in io.Reader) error {
	lines := bufio.NewScanner(in)
	checked, wrong := 0, 0
	for lines.Scan() {
		parts := strings.SplitN(lines.Text(), "\t", 3)
		if len(parts) != 3 {
			return fmt.Errorf("not a name, a code and a text: %q", lines.Text())
		}
		name, text := parts[0], parts[2]
		var code codes.Code
		if err := code.UnmarshalJSON([]byte(parts[1])); err != nil {
			return fmt.Errorf("%s: %w", name, err)
		}
		if code == codes.Unimplemented || code == codes.Unknown && !strings.HasPrefix(text, "etcdserver: ") {
			continue
		}
		checked++
		if etcds, ok := codeOf(status.Error(code, text)); !ok {
			fmt.Printf("%s: etcd has no error %q\n", name, text)
			wrong++
		} else if etcds != code {
			fmt.Printf("%s: %q has the code %v in etcd, not %v\n", name, text, etcds, code)
			wrong++
		}
	}
	if err := lines.Err(); err != nil {
		return err
	}
	fmt.Printf("texts: %d checked, %d wrong\n", checked, wrong)
	if wrong > 0 || checked == 0 {
		return fmt.Errorf("%d of %d texts are not etcd's", wrong, checked)
	}
	return nil
}

// serverOnly lists errors of etcd's server for which etcd's client defines no error value.
var serverOnly = []error{
	rpctypes.ErrGRPCInvalidClientAPIVersion,
	rpctypes.ErrGRPCPermissionNotGiven,
}

// uncoded lists errors that etcd's server sends without their gRPC codes, because it returns the client-side error
// values.
var uncoded = []error{
	rpctypes.ErrTooManyRequests,
	rpctypes.ErrMemberNotEnoughStarted,
}

// codeOf returns the gRPC code with which etcd sends an error of this text.
func codeOf(err error) (codes.Code, bool) {
	for _, known := range uncoded {
		if known.Error() == rpctypes.ErrorDesc(err) {
			return codes.Unknown, true
		}
	}
	if known, ok := rpctypes.Error(err).(rpctypes.EtcdError); ok {
		return known.Code(), true
	}
	for _, known := range serverOnly {
		if rpctypes.ErrorDesc(known) == rpctypes.ErrorDesc(err) {
			return status.Code(known), true
		}
	}
	return codes.OK, false
}
