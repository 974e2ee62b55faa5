package main

import (
	"context"
	"fmt"
	"slices"
	"sort"
	"strings"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

// memberStatus requests the status. Values that differ between members are checked and removed: ids, sizes, and
// indexes of the log.
func memberStatus(ctx context.Context, s *side, m *pb.StatusRequest) (*pb.StatusResponse, error) {
	answer, err := s.maintenance.Status(ctx, m)
	if err != nil {
		return nil, err
	}
	if answer.Header == nil || answer.Leader != answer.Header.MemberId || answer.RaftTerm != answer.Header.RaftTerm {
		return nil, fmt.Errorf("the only member does not lead: %v", text(answer))
	}
	if answer.RaftIndex == 0 || answer.RaftAppliedIndex == 0 || answer.RaftAppliedIndex > answer.RaftIndex {
		return nil, fmt.Errorf("impossible Raft indexes: %v", text(answer))
	}
	if answer.DbSize <= 0 || answer.DbSizeInUse > answer.DbSize {
		return nil, fmt.Errorf("impossible database sizes: %v", text(answer))
	}
	answer.Leader, answer.RaftTerm, answer.RaftIndex, answer.RaftAppliedIndex = 0, 0, 0, 0
	answer.DbSize, answer.DbSizeInUse = 0, 0
	// Normalize the errors, because they come from a map and their format contains random spaces.
	for i, message := range answer.Errors {
		answer.Errors[i] = strings.Join(strings.Fields(message), " ")
	}
	sort.Strings(answer.Errors)
	return answer, nil
}

// reachable checks that the member that answers is in the list, with client addresses.
func reachable(s *side, answer *pb.MemberListResponse) error {
	own := slices.IndexFunc(answer.Members, func(m *pb.Member) bool { return m.ID == answer.Header.MemberId })
	if own < 0 || answer.Members[own].Name == "" || len(answer.Members[own].ClientURLs) == 0 {
		return fmt.Errorf("the member that answers is not in the list, or has no client address: %v", text(answer))
	}
	return s.hideOwnMember(answer.Members)
}

// hideOwnMember removes the id, the name and the addresses of the server's own member, because they differ. It also
// sorts the members, because etcd returns them in the order of their ids.
func (s *side) hideOwnMember(members []*pb.Member) error {
	for _, member := range members {
		if member.Name == "" {
			continue
		}
		if len(member.PeerURLs) == 0 {
			return fmt.Errorf("a member without peer addresses: %v", text(member))
		}
		member.ID, member.Name, member.PeerURLs, member.ClientURLs = 0, "self", nil, nil
	}
	sort.Slice(members, func(i, j int) bool { return members[i].Name > members[j].Name })
	return nil
}
