// Package etcdclients runs real etcd clients against both a three-node Flotilla cluster and etcd,
// and compares the results: etcdctl, Python and Node.js libraries, Patroni, a Kubernetes API
// server, and raw gRPC and JSON requests. Each client also runs with 16-digit revisions, as after a
// restore.
//
// The tests need third-party software, so they are behind the build tag "clients", which "make
// test-etcd-clients" sets. If a client is missing, its test fails and explains how to install it.
package etcdclients
