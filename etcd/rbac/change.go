package rbac

import (
	"bytes"
	"encoding/base64"
	"slices"

	"go.etcd.io/etcd/api/v3/authpb"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
)

// Change is one call of the Auth API that modifies a State. Exactly one of its Auth fields is set.
// Passwords must already be hashed.
type Change = pb.InternalRaftRequest

// Grows reports whether a change adds a user, a role or a permission.
func Grows(c *Change) bool {
	return c.AuthUserAdd != nil || c.AuthRoleAdd != nil || c.AuthUserGrantRole != nil ||
		c.AuthRoleGrantPermission != nil
}

// Apply makes a change, or returns etcd's error and leaves s unchanged. secret becomes the signing
// key if the change enables authentication, which invalidates all earlier tokens.
func (s *State) Apply(c *Change, secret []byte) (err error) {
	switch {
	case c.AuthEnable != nil:
		return s.enable(secret) // etcd does not count this as a change
	case c.AuthDisable != nil:
		if !s.Enabled {
			return nil
		}
		s.Enabled, s.Secret = false, nil
	case c.AuthUserAdd != nil:
		err = s.addUser(c.AuthUserAdd)
	case c.AuthUserDelete != nil:
		err = s.deleteUser(c.AuthUserDelete.Name)
	case c.AuthUserChangePassword != nil:
		err = s.changePassword(c.AuthUserChangePassword)
	case c.AuthUserGrantRole != nil:
		r := c.AuthUserGrantRole
		if slices.Contains(s.User(r.User).GetRoles(), r.Role) {
			return nil
		}
		err = s.grantRole(r)
	case c.AuthUserRevokeRole != nil:
		err = s.revokeRole(c.AuthUserRevokeRole)
	case c.AuthRoleAdd != nil:
		err = s.addRole(c.AuthRoleAdd.Name)
	case c.AuthRoleDelete != nil:
		err = s.deleteRole(c.AuthRoleDelete.Role)
	case c.AuthRoleGrantPermission != nil:
		err = s.grantPermission(c.AuthRoleGrantPermission)
	case c.AuthRoleRevokePermission != nil:
		err = s.revokePermission(c.AuthRoleRevokePermission)
	default:
		err = rpctypes.ErrGRPCInvalidAuthMgmt
	}
	if err == nil {
		s.Changes++
	}
	return err
}

func (s *State) enable(secret []byte) error {
	switch root := s.User(Root); {
	case s.Enabled:
	case root == nil:
		return rpctypes.ErrGRPCRootUserNotExist
	case !IsRoot(root):
		return rpctypes.ErrGRPCRootRoleNotExist
	default:
		s.Enabled, s.Secret = true, secret
	}
	return nil
}

// setPassword stores a base64-encoded hash, unless the user has no password.
func setPassword(u *authpb.User, hashed string) error {
	if u.GetOptions().GetNoPassword() {
		return nil
	}
	hash, err := base64.StdEncoding.DecodeString(hashed)
	if err != nil {
		return rpctypes.ErrGRPCInvalidAuthMgmt
	}
	u.Password = hash
	return nil
}

func (s *State) addUser(r *pb.AuthUserAddRequest) error {
	i, exists := find(s.Users, r.Name)
	switch {
	case r.Name == "":
		return rpctypes.ErrGRPCUserEmpty
	case exists:
		return rpctypes.ErrGRPCUserAlreadyExist
	}
	u := &authpb.User{
		Name: []byte(r.Name), Options: &authpb.UserAddOptions{NoPassword: r.Options.GetNoPassword()},
	}
	if err := setPassword(u, r.HashedPassword); err != nil {
		return err
	}
	s.Users = slices.Insert(s.Users, i, u)
	return nil
}

func (s *State) deleteUser(name string) error {
	i, exists := find(s.Users, name)
	switch {
	case s.Enabled && name == Root:
		return rpctypes.ErrGRPCInvalidAuthMgmt
	case !exists:
		return rpctypes.ErrGRPCUserNotFound
	}
	s.Users = slices.Delete(s.Users, i, i+1)
	return nil
}

func (s *State) changePassword(r *pb.AuthUserChangePasswordRequest) error {
	u := s.User(r.Name)
	if u == nil {
		return rpctypes.ErrGRPCUserNotFound
	}
	return setPassword(u, r.HashedPassword)
}

func (s *State) grantRole(r *pb.AuthUserGrantRoleRequest) error {
	u := s.User(r.User)
	switch {
	case u == nil:
		return rpctypes.ErrGRPCUserNotFound
	case r.Role != Root && s.Role(r.Role) == nil: // the root role needs no record
		return rpctypes.ErrGRPCRoleNotFound
	}
	u.Roles = append(u.Roles, r.Role)
	slices.Sort(u.Roles)
	return nil
}

// dropRole removes a role from a user, and reports whether the user had it.
func dropRole(u *authpb.User, role string) bool {
	before := len(u.Roles)
	u.Roles = slices.DeleteFunc(u.Roles, func(name string) bool { return name == role })
	return len(u.Roles) < before
}

func (s *State) revokeRole(r *pb.AuthUserRevokeRoleRequest) error {
	switch u := s.User(r.Name); {
	case s.Enabled && r.Name == Root && r.Role == Root:
		return rpctypes.ErrGRPCInvalidAuthMgmt
	case u == nil:
		return rpctypes.ErrGRPCUserNotFound
	case !dropRole(u, r.Role):
		return rpctypes.ErrGRPCRoleNotGranted
	}
	return nil
}

func (s *State) addRole(name string) error {
	i, exists := find(s.Roles, name)
	switch {
	case name == "":
		return rpctypes.ErrGRPCRoleEmpty
	case exists:
		return rpctypes.ErrGRPCRoleAlreadyExist
	}
	s.Roles = slices.Insert(s.Roles, i, &authpb.Role{Name: []byte(name)})
	return nil
}

func (s *State) deleteRole(name string) error {
	i, exists := find(s.Roles, name)
	switch {
	case s.Enabled && name == Root:
		return rpctypes.ErrGRPCInvalidAuthMgmt
	case !exists:
		return rpctypes.ErrGRPCRoleNotFound
	}
	s.Roles = slices.Delete(s.Roles, i, i+1)
	for _, u := range s.Users {
		dropRole(u, name)
	}
	return nil
}

func validRange(key, end []byte) bool {
	return len(key) > 0 && (len(end) == 0 || string(end) == "\x00" || bytes.Compare(key, end) < 0)
}

func (s *State) grantPermission(r *pb.AuthRoleGrantPermissionRequest) error {
	role := s.Role(r.Name)
	switch {
	case r.Perm == nil:
		return rpctypes.ErrGRPCPermissionNotGiven
	case !validRange(r.Perm.Key, r.Perm.RangeEnd):
		return rpctypes.ErrGRPCInvalidAuthMgmt
	case role == nil:
		return rpctypes.ErrGRPCRoleNotFound
	}
	// Permissions are ordered by key, and then by age. A second grant on a range replaces the first.
	at := 0
	for i, p := range role.KeyPermission {
		if bytes.Equal(p.Key, r.Perm.Key) && bytes.Equal(p.RangeEnd, r.Perm.RangeEnd) {
			p.PermType = r.Perm.PermType
			return nil
		}
		if bytes.Compare(p.Key, r.Perm.Key) <= 0 {
			at = i + 1
		}
	}
	role.KeyPermission = slices.Insert(role.KeyPermission, at, &authpb.Permission{
		PermType: r.Perm.PermType, Key: r.Perm.Key, RangeEnd: r.Perm.RangeEnd,
	})
	return nil
}

func (s *State) revokePermission(r *pb.AuthRoleRevokePermissionRequest) error {
	role := s.Role(r.Role)
	if role == nil {
		return rpctypes.ErrGRPCRoleNotFound
	}
	before := len(role.KeyPermission)
	role.KeyPermission = slices.DeleteFunc(role.KeyPermission, func(p *authpb.Permission) bool {
		return bytes.Equal(p.Key, r.Key) && bytes.Equal(p.RangeEnd, r.RangeEnd)
	})
	if len(role.KeyPermission) == before {
		return rpctypes.ErrGRPCPermissionNotGranted
	}
	return nil
}
