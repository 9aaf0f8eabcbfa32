// Package etcdlockpb holds the messages of etcd's Lock and Election services. They have the field
// names and numbers of etcd's, whose Go code is part of its server module and would bring that
// module's dependencies. The protobuf package has a different name, so that one binary can link
// both. Package etcd registers the services under etcd's names.
package etcdlockpb
