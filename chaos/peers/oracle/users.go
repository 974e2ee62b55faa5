package main

import (
	"context"
	"errors"

	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/proto"

	"go.etcd.io/etcd/api/v3/authpb"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

// Users of sequences. Each has its name as the password, so that root can always log in.
const root, alice, bob = "root", "alice", "bob"

// as returns a context with the token from the user's last login, if there was one.
func (s *side) as(ctx context.Context, user string) context.Context {
	if token := s.tokens[user]; token != "" {
		return metadata.AppendToOutgoingContext(ctx, "token", token)
	}
	return ctx
}

// asRoot returns a context with the permissions of root, whether or not authentication is enabled.
func (s *side) asRoot(ctx context.Context) (context.Context, error) {
	status, err := s.auth.AuthStatus(ctx, &pb.AuthStatusRequest{})
	if err != nil || !status.Enabled {
		return ctx, err
	}
	in, err := s.auth.Authenticate(ctx, &pb.AuthenticateRequest{Name: root, Password: root})
	if err != nil {
		return ctx, err
	}
	return metadata.AppendToOutgoingContext(ctx, "token", in.Token), nil
}

// removeUsers disables authentication, and deletes all users and roles.
func (s *side) removeUsers(ctx context.Context) error {
	ctx, err := s.asRoot(ctx)
	if err != nil {
		return err
	}
	clear(s.tokens)
	if _, err := s.auth.AuthDisable(ctx, &pb.AuthDisableRequest{}); err != nil {
		return err
	}
	ctx = metadata.NewOutgoingContext(ctx, metadata.MD{})
	users, err := s.auth.UserList(ctx, &pb.AuthUserListRequest{})
	if err != nil {
		return err
	}
	roles, err := s.auth.RoleList(ctx, &pb.AuthRoleListRequest{})
	if err != nil {
		return err
	}
	for _, name := range users.Users {
		_, failed := s.auth.UserDelete(ctx, &pb.AuthUserDeleteRequest{Name: name})
		err = errors.Join(err, failed)
	}
	for _, name := range roles.Roles {
		_, failed := s.auth.RoleDelete(ctx, &pb.AuthRoleDeleteRequest{Role: name})
		err = errors.Join(err, failed)
	}
	return err
}

// callAuth sends one request to the Auth service.
func callAuth(ctx context.Context, s *side, msg proto.Message) (proto.Message, error) {
	switch m := msg.(type) {
	case *pb.AuthStatusRequest:
		return s.auth.AuthStatus(ctx, m)
	case *pb.AuthenticateRequest:
		answer, err := s.auth.Authenticate(ctx, m)
		if err == nil {
			s.tokens[m.Name] = answer.Token
			answer.Token = "a token"
		}
		return answer, err
	case *pb.AuthEnableRequest:
		return s.auth.AuthEnable(ctx, m)
	case *pb.AuthDisableRequest:
		return s.auth.AuthDisable(ctx, m)
	case *pb.AuthUserAddRequest:
		return s.auth.UserAdd(ctx, m)
	case *pb.AuthUserGetRequest:
		return s.auth.UserGet(ctx, m)
	case *pb.AuthUserListRequest:
		return s.auth.UserList(ctx, m)
	case *pb.AuthUserDeleteRequest:
		return s.auth.UserDelete(ctx, m)
	case *pb.AuthUserChangePasswordRequest:
		return s.auth.UserChangePassword(ctx, m)
	case *pb.AuthUserGrantRoleRequest:
		return s.auth.UserGrantRole(ctx, m)
	case *pb.AuthUserRevokeRoleRequest:
		return s.auth.UserRevokeRole(ctx, m)
	case *pb.AuthRoleAddRequest:
		return s.auth.RoleAdd(ctx, m)
	case *pb.AuthRoleGetRequest:
		return s.auth.RoleGet(ctx, m)
	case *pb.AuthRoleListRequest:
		return s.auth.RoleList(ctx, m)
	case *pb.AuthRoleDeleteRequest:
		return s.auth.RoleDelete(ctx, m)
	case *pb.AuthRoleGrantPermissionRequest:
		return s.auth.RoleGrantPermission(ctx, m)
	case *pb.AuthRoleRevokePermissionRequest:
		return s.auth.RoleRevokePermission(ctx, m)
	}
	return nil, errNoAuth
}

// errNoAuth means that a request is not for the Auth service.
var errNoAuth = errors.New("no request to the Auth service")

func auth(m proto.Message) step { return req("auth", m) }

func addUser(name string) step   { return auth(&pb.AuthUserAddRequest{Name: name, Password: name}) }
func logIn(name string) step     { return auth(&pb.AuthenticateRequest{Name: name, Password: name}) }
func addRole(name string) step   { return auth(&pb.AuthRoleAddRequest{Name: name}) }
func giveRole(to, r string) step { return auth(&pb.AuthUserGrantRoleRequest{User: to, Role: r}) }

func permit(role string, kind authpb.Permission_Type, key, end string) step {
	perm := &authpb.Permission{PermType: kind, Key: []byte(key), RangeEnd: []byte(end)}
	return auth(&pb.AuthRoleGrantPermissionRequest{Name: role, Perm: perm})
}

// by assigns a step to a user.
func by(user string, s step) step {
	s.user = user
	return s
}

// withUsers begins a sequence with authentication: alice may read and write the keys that begin with `a`, and read the
// range from `b` to `c`. All users have logged in.
func withUsers(then ...step) []step {
	return append([]step{addUser(root), giveRole(root, root), addUser(alice), addUser(bob), addRole("r"),
		permit("r", authpb.READWRITE, "a", "b"), permit("r", authpb.READ, "b", "c"), giveRole(alice, "r"),
		auth(&pb.AuthEnableRequest{}), logIn(root), logIn(alice), logIn(bob)}, then...)
}

// byAll repeats each step as root, alice, bob and a client without a token.
func byAll(steps ...step) (all []step) {
	for _, s := range steps {
		for _, user := range []string{"", bob, alice, root} {
			all = append(all, by(user, s))
		}
	}
	return all
}

// Key ranges of permissions. Each has a different first key, because etcd can miss the permission to replace if another
// permission begins with the same key.
var granted = [][2]string{{"a", ""}, {"a\x00", "a/2"}, {"a/2", "b"}, {"b", "\x00"}, {"c", "l"}, {"k\xff", ""}, {"\x00", "a"}}

// authStep draws a step that changes or reads users or roles.
func (g *generator) authStep() step {
	users, roles := []string{root, alice, bob, "nobody"}, []string{"r", "s", root}
	user, role := users[g.Intn(len(users))], roles[g.Intn(len(roles))]
	bounds := granted[g.Intn(len(granted))]
	kind := authpb.Permission_Type(g.Intn(3))
	all := []step{
		logIn(user), logIn(user), logIn(user),
		auth(&pb.AuthenticateRequest{Name: user, Password: "wrong"}),
		addUser(user), addRole(role), giveRole(user, role), giveRole(user, role),
		permit(role, kind, bounds[0], bounds[1]), permit(role, kind, bounds[0], bounds[1]), permit(role, kind, "b", "a"),
		auth(&pb.AuthRoleRevokePermissionRequest{Role: role, Key: []byte(bounds[0]), RangeEnd: []byte(bounds[1])}),
		auth(&pb.AuthUserRevokeRoleRequest{Name: user, Role: role}),
		auth(&pb.AuthUserChangePasswordRequest{Name: user, Password: user}),
		auth(&pb.AuthUserDeleteRequest{Name: user}), auth(&pb.AuthRoleDeleteRequest{Role: role}),
		auth(&pb.AuthUserGetRequest{Name: user}), auth(&pb.AuthRoleGetRequest{Role: role}),
		auth(&pb.AuthUserListRequest{}), auth(&pb.AuthRoleListRequest{}), auth(&pb.AuthStatusRequest{}),
		auth(&pb.AuthEnableRequest{}),
	}
	if g.oneIn(4) {
		return auth(&pb.AuthDisableRequest{})
	}
	return all[g.Intn(len(all))]
}

// user draws a user, usually one with permissions.
func (g *generator) user() string {
	return []string{root, root, alice, alice, alice, bob, ""}[g.Intn(7)]
}
